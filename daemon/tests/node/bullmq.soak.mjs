import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import { host, startDemo, until } from "./demo.mjs";

const FAILOVERS = 20;
const demo = await startDemo();

test("a BullMQ worker finishes every job through failovers", async () => {
    const connection = { host, port: demo.ports[2], maxRetriesPerRequest: null };
    const queue = new Queue("sums", { connection });
    const worker = new Worker("sums", (job) => sleep(50, job.data + 1), { connection });
    let added = 0;
    const add = async () => {
        for (const end = added + 10; added < end; added++) await queue.add("sum", added, { jobId: `job-${added}` });
    };
    for (let failover = 0; failover < FAILOVERS; failover++) {
        if ((await demo.leader()) === connection.port) await demo.transfer();
        // The worker is busy with these when the leader dies.
        await add();
        await demo.withLeaderDown(async () => {
            await add();
            await until("all jobs are done", async () => (await queue.getCompletedCount()) === added);
        });
    }
    for (let number = 0; number < added; number++) {
        assert.equal((await queue.getJob(`job-${number}`)).returnvalue, number + 1);
    }
    await Promise.all([worker.close(), queue.close()]);
});
