// The web console in Chromium, and its HTTP interface.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";
import { after, test } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { freePort, launchBrowser, startCluster, startServer } from "./console.mjs";
import { until } from "./demo.mjs";
import { start } from "./server.mjs";

const MARKUP = `<img/src=x/onerror="document.title='run'"><script>alert(1)</script>&amp;`;
const VIEWS = ["user", "server", "storage", "ring", "keys", "locks", "queues", "sagas", "slow"];

const browser = await launchBrowser();
const faults = [];
after(() => browser.close());

async function open(t, { url }) {
    const page = await browser.newPage();
    t.after(() => page.close());
    page.setDefaultTimeout(60_000);
    page.on("pageerror", (error) => faults.push(error));
    page.on(
        "console",
        (line) =>
            line.type() === "error" && !/^Failed to load|TrustedHTML/.test(line.text()) && faults.push(line.text()),
    );
    page.on("request", (request) => request.url().startsWith(url) || faults.push(request.url()));
    await page.goto(url);
    return page;
}

const follow = (page, name) => page.getByRole("link", { name, exact: true }).click();
const sees = (page, words) => page.getByText(words).first().waitFor();

async function signIn(page, user, password) {
    await page.getByLabel("User").fill(user);
    await page.getByLabel("Password").fill(password);
    await page.getByRole("button", { name: "Sign in" }).click();
}

// Waits until the rows of the page begin with these cells.
async function seesRows(page, ...expected) {
    let rows;
    await until("the rows appear", async () => {
        rows = await page.$$eval("tbody tr", (rows) =>
            rows.map((row) => [...row.cells].map((cell) => cell.textContent)),
        );
        return isDeepStrictEqual(
            rows.map((row, at) => row.slice(0, expected[at]?.length)),
            expected,
        );
    }).catch(() => assert.deepEqual(rows, expected));
}

const as = (...login) => ({
    authorization: `Corering ${login.map((part) => Buffer.from(part).toString("hex")).join(":") || "anonymous"}`,
});

async function get(url, headers = as(), options = {}) {
    const response = await new Promise((resolve, reject) => {
        (url.startsWith("https") ? https : http).get(url, { headers, ...options }, resolve).on("error", reject);
    });
    return { status: response.statusCode, body: await text(response) };
}

// Creates a key, a lock with a waiter, a queue and a saga.
async function populate(server, name) {
    const [holder, waiter] = [server.connect(), server.connect()];
    await holder("SET", name, "private value");
    await holder("MQ.MSEND", name, "a", "b", "c");
    await holder("MQ.RECEIVE", name, "VISIBILITY", 600_000);
    await holder("SAGA.START", name, "input", "STEP", "first");
    await holder("SESSION.OPEN", "TTL", 600_000, "LABEL", `holds ${name}`);
    await holder("LOCK.ACQUIRE", name);
    await waiter("SESSION.OPEN", "TTL", 600_000, "LABEL", `wants ${name}`);
    waiter("LOCK.ACQUIRE", name, "BLOCK").catch(() => {});
    await until("the waiter is queued", async () => `${await holder("LOCK.INFO", name)}`.includes("wants"));
}

async function seesOnly(page, name) {
    await follow(page, "Keys");
    await seesRows(page, [name, "string", "never"]);
    await follow(page, "Locks");
    await sees(page.locator("td:nth-child(2)"), `holds ${name}`);
    await sees(page.locator("td:nth-child(3)"), `wants ${name}`);
    await seesRows(page, [name]);
    await follow(page, "Queues");
    await seesRows(page, [name, "2", "1", "0"]);
    await follow(page, "Sagas");
    await seesRows(page, [name, "1", "1", "0"]);
}

async function chartsShowWrites(page, server, prepare) {
    await until("the latency of writes is drawn", async () => {
        await prepare?.();
        for (let key = 0; key < 64; key++) await server.call("SET", "load", key);
        return page.getByLabel("Durable write latency").locator(".curve").count();
    });
    await server.call("DEL", "load");
}

test("the console is off by default", async (t) => {
    const server = await start([], (end) => t.after(end));
    await until("the server is ready", () => server.log().includes("ready on"));
    assert.doesNotMatch(server.log(), /console at/);
});

test("every view shows the server's state, and markup stays text", async (t) => {
    const server = await startServer(t);
    await populate(server, MARKUP);
    const page = await open(t, server);
    await sees(page, "2 shards");
    await sees(page, /\d [MGT]B free/);
    await chartsShowWrites(page, server);
    await seesOnly(page, MARKUP);
    await server.call("CONFIG", "SET", "slowlog-log-slower-than", 0);
    await server.call("ACL", "SETUSER", MARKUP, "on", ">pässword", "+@all");
    await server.call("GET", MARKUP);
    await page.getByRole("button", { name: "Sign out" }).click();
    await signIn(page, MARKUP, "pässword");
    await follow(page, "Slow commands");
    await sees(page, `GET ${MARKUP}`);
    assert.equal(await page.locator("#user").textContent(), MARKUP);
    assert.doesNotMatch(await page.content(), /pässword/);
    await assert.rejects(
        page.evaluate(() => Object.assign(document.body, { innerHTML: "<b>" })),
        /TrustedHTML/,
    );
    await server.kill();
    await sees(page, "The server does not respond.");
});

test("keys are counted by prefix, whatever bytes their names have", async (t) => {
    const server = await startServer(t);
    const names = ["*:star", "\\x41:slash", Buffer.from("\xff\n:binary", "latin1"), "é\u202e:turned"];
    await server.call(
        "MSET",
        ...[...names, ...Array.from({ length: 300 }, (_, id) => `user:${id}`)].flatMap((name) => [name, 1]),
    );
    await server.call("SELECT", 3);
    await server.call("HSET", "other", "a", 1);
    const page = await open(t, server);
    await follow(page, "Keys");
    await seesRows(page, ["*:", "", "1"], ["\\\\x41:"], ["user:", "", "300"], ["é\\xe2\\x80\\xae:"], ["\\xff\\x0a:"]);
    for (const name of ["*:star", "\\\\x41:slash", "\\xff\\x0a:binary"]) {
        await follow(page, name.replace(/:.*/, ":"));
        await seesRows(page, [name]);
        await follow(page, "all keys");
    }
    await follow(page, "user:");
    await sees(page, "200 keys so far");
    await page.getByRole("button", { name: "Scan more" }).click();
    await sees(page, "300 keys.");
    await page.getByLabel("Database").fill("3");
    await page.getByLabel("Prefix").fill("ot");
    await page.getByRole("button", { name: "Show" }).click();
    await seesRows(page, ["other", "hash"]);
});

test("a restricted user sees only what it may read, until it is disabled", async (t) => {
    const server = await startServer(t);
    for (const name of ["shop", "payroll"]) await populate(server, name);
    await server.call("ACL", "SETUSER", "clerk", "on", ">secret", "%R~shop*", "%W~payroll", "+@read");
    await server.call("CONFIG", "SET", "requirepass", "other");
    const page = await open(t, server);
    await signIn(page, "clerk", "wrong");
    await sees(page, "password is wrong");
    await signIn(page, "clerk", "secret");
    await sees(page, "no permissions to run the 'info' command");
    await seesOnly(page, "shop");
    await server.call("ACL", "SETUSER", "nobody", "on", ">secret", "~*");
    for (const view of VIEWS) {
        const url = `${server.url}api/${view}`;
        assert.doesNotMatch((await get(url, as("clerk", "secret"))).body, /payroll|private value/);
        assert.equal((await get(url, as("nobody", "secret"))).status, view === "user" ? 200 : 403, view);
        assert.equal((await get(url)).status, 401, view);
    }
    const log = await server.call("ACL", "LOG");
    assert.equal(log.length, 1);
    assert.match(`${log}`, /^count,1,reason,auth,.* addr=127\.0\.0\.1:/);
    await server.call("ACL", "SETUSER", "clerk", "off");
    await sees(page, "the user is disabled");
    await seesRows(page);
});

test("no request writes, long lists are cut, and invalid requests are refused", async (t) => {
    const server = await startServer(t);
    await populate(server, "shop");
    await server.call("SESSION.OPEN", "TTL", 600_000);
    await Promise.all(
        Array.from({ length: 201 }, (_, id) => [
            server.call("MQ.SEND", `q${id}`, 1),
            server.call("LOCK.ACQUIRE", `q${id}`),
        ]).flat(),
    );
    const writes = async () => (await get(server.metrics)).body.match(/^corering_writes_total.*/gm).join();
    const before = await writes();
    for (const view of VIEWS) assert.equal((await get(`${server.url}api/${view}`)).status, 200, view);
    assert.equal(await writes(), before);
    for (const view of ["queues", "locks"]) {
        for (const [prefix, ...expected] of [
            ["", 200, true],
            ["73", 1, false],
        ]) {
            const { rows, more } = JSON.parse((await get(`${server.url}api/${view}?prefix=${prefix}`)).body);
            assert.deepEqual([rows.length, more], expected);
        }
    }
    for (const [status, path, ...rest] of [
        [405, "keys", as(), { method: "POST" }],
        [404, "flushall"],
        [400, "keys?prefix=f"],
        [400, "keys?cursor=-1"],
        [401, "keys", {}],
        [401, "keys", { authorization: "Corering zz:" }],
        [401, "keys", { ...as(), host: "rebound.invalid" }],
        [401, "keys", { ...as("default", "any"), host: "rebound.invalid" }],
        [200, "keys", { ...as(), host: "[::1]:80" }],
    ]) {
        assert.equal((await get(`${server.url}api/${path}`, ...rest)).status, status, JSON.stringify([path, rest]));
    }
});

test("the console requires TLS and client certificates if the server does", async (t) => {
    const file = (name) => `${process.env.CORERING_TEST_ROOT}/daemon/tests/certificates/${name}`;
    const flags = ["--tls", "yes", "--tls-cert-file", file("server.crt"), "--tls-key-file", file("server.key")];
    const { url } = await startServer(t, ...flags, "--tls-ca-cert-file", file("ca.crt"));
    const [ca, cert, key] = ["ca.crt", "client.crt", "client.key"].map((name) => readFileSync(file(name)));
    assert.equal((await get(`${url}api/keys`, as(), { ca, cert, key, servername: "server" })).status, 200);
    await assert.rejects(get(`${url}api/keys`, as(), { ca, servername: "server" }));
    assert.equal((await get(`${url.replace("https", "http")}api/keys`)).status, 403);
});

test("a grown cluster shows each group with its state", async (t) => {
    const node = await startServer(t, "--cluster-port", await freePort());
    for (const step of ["start", "grow", "balance"])
        execFileSync(process.env.CORERING_TEST_SERVER, ["cluster", step, "--port", node.port]);
    const page = await open(t, node);
    await sees(page.locator(".ring"), "2 groups");
    await sees(page.getByRole("table"), "it has 1 of 3 voters");
    await chartsShowWrites(page, node);
});

test("every node of a cluster has the console, also after a failover and without a quorum", async (t) => {
    const nodes = await startCluster(t);
    await nodes[0].call(
        "ACL",
        "SETUSER",
        "viewer",
        "on",
        ">secret",
        "%R~shop",
        "+@read",
        "+info",
        "+cluster|status",
        "+cluster|shards",
    );
    const page = await open(t, nodes[0]);
    await chartsShowWrites(page, nodes[0], () => nodes[0].call("CLUSTER", "LEAD", 0).catch(() => {}));
    await page.close();
    for (const name of ["shop", "payroll"]) await populate(nodes[2], name);
    const follower = await open(t, nodes[2]);
    await follower.getByRole("button", { name: "Sign out" }).click();
    await signIn(follower, "viewer", "secret");
    await seesOnly(follower, "shop");
    await follow(follower, "Overview");
    await sees(follower, "1 group");
    assert.deepEqual((await follower.locator(".replica text").allTextContents()).sort(), ["0", "1", "2"]);
    await nodes[0].kill();
    await sees(follower.locator(".replica.bad text"), "0");
    await sees(follower.locator(".replica.leader text"), /[12]/);
    await nodes[1].kill();
    await sees(follower.locator(".ring"), "no leader");
    assert.equal((await get(`${nodes[2].url}api/server`, as("viewer", "secret"))).status, 200);
});

test("the ring gives each group the share of its slots", async (t) => {
    const page = await open(t, await startServer(t));
    const nodes = [0, 1, 2].map((node) => ({ node, address: `[::1]:${node}`, does: "votes", behind: 0 }));
    const groups = [[0, 8191], [8192, 10239, 14336, 16383], [10240, 14335], []].map((slots, leader) => ({
        slots,
        nodes: nodes.map(({ node }) => ({
            ip: "::1",
            port: node,
            role: node === leader ? "master" : "replica",
            health: "online",
        })),
    }));
    const status = { nodes, unreachable: [], warnings: [], transfers: [], consensus: "raft" };
    await page.route("**/api/ring*", (route) => route.fulfill({ json: { status, groups } }));
    await page.reload();
    await sees(page, "4 groups");
    const [whole, ...arcs] = await page.$$eval(".track, .arc", (shapes) =>
        shapes.map((shape) => shape.getTotalLength()),
    );
    assert.deepEqual(
        arcs.map((arc) => Math.round((64 * arc) / whole)),
        [32, 8, 8, 16],
    );
    assert.deepEqual(await page.locator(".leader text").allTextContents(), ["0", "1", "2"]);
});

test("no page had a script error or made an outside request", () => assert.deepEqual(faults, []));
