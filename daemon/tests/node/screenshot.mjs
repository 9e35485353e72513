// Takes the README's screenshot, of three local nodes under a varying load. After scripts/node-test.sh:
// CORERING_TEST_SERVER=target/release/corering node target/node-test/screenshot.mjs docs/console.png

import { randomBytes, randomInt } from "node:crypto";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { launchBrowser, startCluster } from "./console.mjs";

test("screenshot", async (t) => {
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const page = await browser.newPage({
        colorScheme: "dark",
        viewport: { width: 1440, height: 800 },
        deviceScaleFactor: 1.5,
    });
    const [leader] = await startCluster(t);
    let isDone = false;
    const key = () => `user:${randomInt(10_000)}`;
    const clients = Array.from({ length: 12 }, leader.connect).map(async (call) => {
        while (!isDone) {
            const length = 14 + 6 * Math.sin(Date.now() / 7000) + 3 * Math.sin(Date.now() / 1900);
            const request = (_, at) => (at < 4 ? call("SET", key(), randomBytes(200)) : call("GET", key()));
            await Promise.all([sleep(100), ...Array.from({ length }, request)]);
        }
    });
    await sleep(60_000);
    await page.goto(leader.url);
    for (const part of [".replica", ".curve", "text=SSTables"]) await page.waitForSelector(part);
    await page.screenshot({ path: process.argv[2], fullPage: true });
    isDone = true;
    await Promise.all(clients);
});
