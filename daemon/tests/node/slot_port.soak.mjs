import assert from "node:assert/strict";
import { test } from "node:test";
import Redis from "ioredis";
import { host, until } from "./demo.mjs";
import { grown } from "./server.mjs";

const port = await grown(3);

test("ioredis in Cluster mode uses all leaders and sees each key once", async (context) => {
    const plain = new Redis({ host, port });
    context.after(() => plain.disconnect());
    await until("all lead", async () => (await plain.cluster("INFO")).includes("cluster_size:3"));
    const client = new Redis.Cluster([{ host, port }]);
    context.after(() => client.disconnect());
    const keys = Array.from({ length: 100 }, (_, number) => `key:${number}`).sort();
    await Promise.all(keys.map((key) => client.set(key, key)));
    assert.deepEqual(await Promise.all(keys.map((key) => client.get(key))), keys);
    const shares = await Promise.all(client.nodes("master").map((node) => node.keys("*")));
    assert.deepEqual(shares.flat().sort(), keys);
    assert.equal(shares.filter((share) => share.length > 10).length, 3);
});
