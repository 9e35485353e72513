import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import { host, startDemo, until } from "./demo.mjs";

const FAILOVERS = Number(process.env.CORERING_TEST_TAKE_OVERS ?? 2);
// Appends the next number. It is idempotent, because ioredis resends what a dead node did not answer.
const APPEND = "if redis.call('llen', KEYS[1]) == tonumber(ARGV[1]) then redis.call('rpush', KEYS[1], ARGV[1]) end";

const demo = await startDemo();
const nodes = demo.ports.map((port) => ({ host, port }));

test("ioredis works through failovers in Cluster and in Sentinel mode", async (context) => {
    const modes = [
        { key: "cluster", client: new Redis.Cluster(nodes), done: 0, errors: 0 },
        { key: "sentinel", client: new Redis({ sentinels: nodes, name: "any" }), done: 0, errors: 0 },
    ];
    for (const { client } of modes) client.on("error", () => {});
    const sha = await modes[1].client.script("LOAD", APPEND);
    let stop = false;
    context.after(() => {
        stop = true;
        for (const { client } of modes) client.disconnect();
    });
    const work = async (mode) => {
        for (const { key, client } = mode; !stop; await sleep(5)) {
            try {
                await client.evalsha(sha, 1, key, mode.done);
                const replies = await client.multi().set(`{${key}}last`, mode.done).lindex(key, -1).exec();
                assert.deepEqual(replies.flat(), [null, "OK", null, `${mode.done}`]);
                mode.done++;
            } catch (error) {
                assert.match(error.message, /^(Connection is closed|Command aborted due to connection close)/);
                mode.errors++;
            }
        }
    };
    const workers = Promise.all(modes.map(work));
    const progress = () => {
        const before = modes.map(({ done }) => done);
        return Promise.race([workers, until("both work", () => modes.every(({ done }, i) => done > before[i] + 5))]);
    };
    for (let failover = 0; failover < FAILOVERS; failover++) {
        await progress();
        await demo.withLeaderDown(progress);
        if (failover % 10 === 0) await demo.transfer();
    }
    stop = true;
    await workers;
    for (const { key, client, done, errors } of modes) {
        assert.deepEqual((await client.lrange(key, 0, done - 1)).map(Number), [...Array(done).keys()]);
        context.diagnostic(`${key}: ${done} rounds through ${FAILOVERS} failovers, ${errors} connection errors`);
    }
});
