// Servers with a console and metrics, and a browser to look at them. Each is ended with the test `t`.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:net";
import Redis from "ioredis";
import { chromium } from "playwright-core";
import { host, until } from "./demo.mjs";
import { start } from "./server.mjs";

export function launchBrowser() {
    const executablePath = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"]).toString().trim();
    return chromium.launch({
        executablePath,
        args: ["--disable-gpu", `--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE ${host}`],
    });
}

export async function startServer(t, ...flags) {
    const server = await start(["--console", `${host}:0`, "--metrics", `${host}:0`, ...flags], (end) => t.after(end));
    // Each connection is a function that sends a command.
    const connect = () => {
        const client = new Redis({ host, port: server.port, lazyConnect: true, enableReadyCheck: false }).on(
            "error",
            () => {},
        );
        t.after(() => client.disconnect());
        return (...words) => client.call(...words);
    };
    const logged = (what) => until(what, () => server.log().match(`${what} at (https?://[0-9.:]+/[a-z]*)`)?.[1]);
    return { ...server, url: await logged("console"), metrics: await logged("metrics"), connect, call: connect() };
}

// Below the range of ephemeral ports, so that no connection takes it before the server does.
export function freePort() {
    return until("a port is free", async () => {
        const port = 10_000 + Math.floor(Math.random() * 20_000);
        const listener = createServer().listen(port, host);
        const isFree = await once(listener, "listening").catch(() => false);
        await new Promise((resolve) => listener.close(resolve));
        return isFree && String(port);
    });
}

export async function startCluster(t, ...flags) {
    const node = async (...more) => startServer(t, "--cluster-port", await freePort(), ...flags, ...more);
    const first = await node();
    const output = execFileSync(process.env.CORERING_TEST_SERVER, [
        "cluster",
        "start",
        "--host",
        host,
        "--port",
        first.port,
    ]);
    const invitation = output.toString().match(/--join (\S+)/)[1];
    const nodes = [first, await node("--join", invitation), await node("--join", invitation)];
    await until("all nodes vote", async () => `${await first.call("CLUSTER", "STATUS")}`.includes("1 of 3 voters"));
    return nodes;
}
