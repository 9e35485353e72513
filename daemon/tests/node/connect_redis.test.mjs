import assert from "node:assert/strict";
import { test } from "node:test";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";
import { serve } from "./server.mjs";

const port = await serve();

test("sessions of Express are kept, counted and listed", async () => {
    const client = await createClient({ socket: { host: "127.0.0.1", port } }).connect();
    const store = new RedisStore({ client });
    const app = express();
    app.use(session({ store, secret: "s", resave: false, saveUninitialized: false }));
    app.get("/", (request, response) => {
        request.session.visits = (request.session.visits ?? 0) + 1;
        response.json(request.session.visits);
    });
    const http = await new Promise((resolve) => {
        const listening = app.listen(0, "127.0.0.1", () => resolve(listening));
    });
    const url = `http://127.0.0.1:${http.address().port}/`;
    const first = await fetch(url);
    const cookie = first.headers.get("set-cookie").split(";")[0];
    assert.equal(await first.json(), 1);
    assert.equal(await (await fetch(url, { headers: { cookie } })).json(), 2);
    // As many as make the store's walk over its keys go on by cursors.
    await Promise.all(Array.from({ length: 299 }, () => fetch(url).then((answer) => answer.text())));
    const call = (method) =>
        new Promise((resolve, reject) => {
            store[method]((error, answer) => (error ? reject(error) : resolve(answer)));
        });
    assert.equal(await call("length"), 300);
    assert.equal((await call("all")).length, 300);
    assert.equal((await call("ids")).length, 300);
    await call("clear");
    assert.equal(await call("length"), 0);
    http.close();
    http.closeAllConnections();
    await client.quit();
});
