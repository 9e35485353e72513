// Starts the program that CORERING_TEST_SERVER names on a free port and a new directory, and ends it after the tests of a file.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

const PATIENCE_MS = 60_000;

export const serve = async () => (process.env.CORERING_TEST_ROLE === "grown" ? await grown(1) : (await start()).port);

// Returns the port of one of these nodes, which have four groups.
export async function grown(nodes) {
    const script = join(process.env.CORERING_TEST_ROOT, "daemon/tests/redis_py/grown.py");
    const cluster = spawn("python3", [script, `${nodes}`], { stdio: ["pipe", "pipe", "inherit"] });
    const ended = once(cluster, "exit");
    after(async () => {
        cluster.stdin.end();
        await ended;
        setTimeout(() => process.exit(), 1000).unref();
    });
    const [ports] = await Promise.race([once(cluster.stdout, "data"), ended]);
    if (!Buffer.isBuffer(ports)) throw new Error("the cluster does not start");
    return Number.parseInt(`${ports}`, 10);
}

// `atEnd` registers the cleanup.
export async function start(flags = [], atEnd = after) {
    const program = process.env.CORERING_TEST_SERVER;
    if (!program) throw new Error("CORERING_TEST_SERVER names the built program");
    const home = mkdtempSync(join(tmpdir(), "corering-node-"));
    const [portFile, logFile] = [join(home, "port"), join(home, "log")];
    const words = ["serve", "--dir", join(home, "data"), "--shards", "2", "--port", "0", "--port-file", portFile];
    const log = openSync(logFile, "w");
    const server = spawn(program, [...words, ...flags], { stdio: ["ignore", log, log] });
    const ended = new Promise((resolve) => server.once("exit", resolve));
    const kill = () => {
        server.kill("SIGKILL");
        return ended;
    };
    atEnd(async () => {
        await kill();
        rmSync(home, { recursive: true, force: true });
        // A test that failed leaves clients that would look for the server for ever.
        if (atEnd === after) setTimeout(() => process.exit(), 1000).unref();
    });
    const began = Date.now();
    while (!(existsSync(portFile) && readFileSync(portFile, "utf8").trim())) {
        if (server.exitCode !== null || Date.now() - began > PATIENCE_MS) {
            throw new Error(`the server does not start:\n${readFileSync(logFile, "utf8")}`);
        }
        await sleep(10);
    }
    return { port: Number(readFileSync(portFile, "utf8")), log: () => readFileSync(logFile, "utf8"), kill };
}
