// Runs `corering cluster demo` for the tests of a file, and makes its leader fail.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";

export const host = "127.0.0.1";

export async function until(what, attempt) {
    for (const deadline = Date.now() + 90_000; Date.now() < deadline; await sleep(50)) {
        const result = await attempt();
        if (result) return result;
    }
    throw new Error(`timed out: ${what}`);
}

// Returns null if the request fails.
async function call(port, ...words) {
    const client = new Redis({ host, port, retryStrategy: null, enableReadyCheck: false }).on("error", () => {});
    const reply = await client.call(...words).catch(() => null);
    client.disconnect();
    return reply;
}

export async function startDemo() {
    const words = ["cluster", "demo", "--port", "0"];
    const demo = spawn(process.env.CORERING_TEST_SERVER, words, { stdio: ["ignore", "pipe", "inherit"] });
    const ended = once(demo, "exit");
    let output = "";
    demo.stdout.on("data", (bytes) => {
        output += bytes;
    });
    after(async () => {
        demo.kill();
        await ended;
        // After a failure, clients would reconnect for ever.
        setTimeout(() => process.exit(), 1000).unref();
    });
    await until("the demo is ready", () => output.includes("is ready"));
    const pids = () => new Map([...output.matchAll(/:(\d+), process (\d+)\n/g)].map(([, port, pid]) => [+port, +pid]));
    const ports = [...pids().keys()];

    // The leader's port, once all nodes name it and two live replicas.
    const leader = () =>
        until("the cluster is whole", async () => {
            const views = await Promise.all(ports.map((port) => call(port, "CLUSTER", "SLOTS")));
            return views.every((view) => view?.[0].length === 5 && `${view}` === `${views[0]}`) && views[0][0][2][1];
        });

    async function transfer() {
        const former = await leader();
        await call(former, "SENTINEL", "FAILOVER", "mymaster");
        await until("another node leads", async () => (await leader()) !== former);
    }

    // Kills the leader, and keeps it down while `work` runs.
    async function withLeaderDown(work) {
        const port = await leader();
        const pid = pids().get(port);
        demo.kill("SIGSTOP");
        try {
            process.kill(pid, "SIGKILL");
            await work();
        } finally {
            demo.kill("SIGCONT");
        }
        await until("the node has restarted", () => pids().get(port) !== pid);
    }

    return { ports, leader, transfer, withLeaderDown };
}
