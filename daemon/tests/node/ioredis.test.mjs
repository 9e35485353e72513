import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import Redis from "ioredis";
import { serve } from "./server.mjs";

const port = await serve();
const connected = (options) => new Redis({ host: "127.0.0.1", port, ...options });

test("automatic pipelines, transactions, own commands and streams of keys", async () => {
    const client = connected({ enableAutoPipelining: true, db: 2 });
    await Promise.all(Array.from({ length: 500 }, (_, i) => client.set(`key:${i}`, Buffer.from([i, 0, 255]))));
    assert.deepEqual(await client.getBuffer("key:7"), Buffer.from([7, 0, 255]));
    const keys = await client.scanStream({ match: "key:*", count: 40 }).toArray();
    assert.equal(new Set(keys.flat()).size, 500);
    const [set, wrong, all] = await client.multi().hset("hash", { a: 1 }).incr("hash").hgetall("hash").exec();
    assert.deepEqual([set[1], all[1]], [1, { a: "1" }]);
    assert.match(wrong[0].message, /^WRONGTYPE/);
    client.defineCommand("add", { numberOfKeys: 1, lua: "return redis.call('incrby', KEYS[1], ARGV[1])" });
    assert.equal(await client.add("sum", 2), 2);
    await client.script("FLUSH");
    assert.equal(await client.add("sum", 3), 5);
    await client.quit();
});

test("a listener that was cut off listens again, and a monitor sees commands", async () => {
    const [client, listener] = [connected(), connected()];
    await listener.psubscribe("news.*");
    const [back, heard] = [once(listener, "ready"), once(listener, "pmessage")];
    assert.equal(await client.client("KILL", "TYPE", "pubsub"), 1);
    await back;
    while ((await client.publish("news.1", "hello")) === 0);
    assert.deepEqual(await heard, ["news.*", "news.1", "hello"]);
    const monitor = await client.monitor();
    const seen = once(monitor, "monitor");
    await client.set("a key", "1");
    assert.deepEqual((await seen)[1], ["set", "a key", "1"]);
    for (const one of [client, listener, monitor]) one.disconnect();
});
