import assert from "node:assert/strict";
import { test } from "node:test";
import { createClient } from "redis";
import { serve } from "./server.mjs";

const port = await serve();

async function connected() {
    const client = createClient({ socket: { host: "127.0.0.1", port } });
    client.on("error", () => {});
    return client.connect();
}

/** Everything that an iteration gives, each once: SCAN may repeat, but must end. */
async function walked(iterator) {
    const seen = new Set();
    let given = 0;
    for await (const page of iterator) {
        for (const one of page) seen.add(one.field ?? one.value ?? one);
        given += 1;
        assert.ok(given < 20_000, "the iteration does not end");
    }
    return seen.size;
}

test("iterations of keys and collections end, and give everything", async () => {
    const client = await connected();
    const names = Array.from({ length: 1003 }, (_, i) => (i % 2 ? `user:${i}` : `été:${i}`));
    await Promise.all(names.map((name) => client.set(name, "x")));
    assert.equal(await walked(client.scanIterator()), 1003);
    assert.equal(await walked(client.scanIterator({ MATCH: "user:*", COUNT: 100 })), 501);
    await client.hSet("hash", Object.fromEntries(names.map((name) => [name, "1"])));
    await client.sAdd("set", names);
    await client.zAdd(
        "sorted",
        names.map((value, score) => ({ value, score })),
    );
    for (const iterator of [
        client.hScanIterator("hash"),
        client.sScanIterator("set"),
        client.zScanIterator("sorted"),
    ]) {
        assert.equal(await walked(iterator), 1003);
    }
    await client.quit();
});

test("transactions, streams, messages and scripts", async () => {
    const [client, listener] = [await connected(), await connected()];
    const heard = new Promise((resolve) => {
        listener.subscribe("news", (message) => resolve(message));
    });
    await client.set("n", "1");
    assert.deepEqual(await client.multi().incr("n").get("n").exec(), [2, "2"]);
    await client.watch("n");
    await listener.ping();
    const other = await connected();
    await other.incr("n");
    await assert.rejects(client.multi().incr("n").exec());
    await client.xGroupCreate("stream", "group", "0", { MKSTREAM: true });
    await client.xAdd("stream", "*", { field: "value" });
    const [read] = await client.xReadGroup("group", "me", { key: "stream", id: ">" });
    assert.equal(read.messages[0].message.field, "value");
    assert.equal(await client.eval("return redis.call('get', KEYS[1])", { keys: ["n"] }), "3");
    while ((await client.publish("news", "hello")) === 0);
    assert.equal(await heard, "hello");
    await Promise.all([client, listener, other].map((one) => one.quit()));
});
