// The views that list keys, locks, queues, sagas and slow commands.

import { badge, bar, card, code, count, duration, hex, html, note, plural, table, toBytes } from "./dom.js";

const prefixOf = (visit) => visit.parameters.prefix ?? "";

function filter(visit, ...fields) {
    const prefix = html("input", {
        name: "prefix",
        value: prefixOf(visit),
        placeholder: "Prefix",
        "aria-label": "Prefix",
    });
    const form = html("form", { class: "toolbar" }, fields, prefix, html("button", {}, "Show"));
    form.addEventListener("submit", (event) => {
        event.preventDefault();
        const link = visit.link(Object.fromEntries(new FormData(form)));
        if (location.hash === link) dispatchEvent(new HashChangeEvent("hashchange"));
        else location.hash = link;
    });
    return form;
}

const listing = (title, columns) => (visit) => {
    const name = ["Name", (row) => [code(row.name), row.error && html("div", { class: "error" }, row.error)]];
    const content = visit.poll(async () => {
        const { rows, more } = await visit.get(visit.name, { prefix: hex(toBytes(prefixOf(visit))) });
        rows.sort((a, b) => (a.name < b.name ? -1 : 1));
        return [
            table([name, ...columns], rows, `No ${visit.name} to show.`),
            more && note(`Only ${rows.length} are shown. Enter a prefix to find the others.`),
        ];
    });
    return card(title, filter(visit), content);
};

const figure = (title, field, format = count) => [title, (row) => (row.error ? "–" : format(row[field])), "number"];
const alarming = (number) => (number > 0 ? badge(count(number), "bad") : "0");

function sessions(entries, total, tone, describe) {
    const line = (entry) =>
        html(
            "div",
            {},
            badge(entry.mode, tone),
            " ",
            code(entry.label ?? ""),
            html("span", { class: "muted" }, ` session ${entry.session} · ${describe(entry)}`),
        );
    return [entries.map(line), total > entries.length && note(`and ${count(total - entries.length)} more`)];
}

const describeHold = ({ token, "lease-left-ms": left }) =>
    `token ${token} · ${left !== null && left >= 0 ? `lease ends in ${duration(left)}` : "until the session ends"}`;
const describeWait = (waiter) => `waiting for ${duration(waiter["waited-ms"])}`;

export const locks = listing("Locks", [
    ["Holders", (lock) => sessions(lock.holders, lock["holder-count"], "good", describeHold)],
    ["Waiters, in order", (lock) => sessions(lock.waiting, lock["waiting-count"], "warning", describeWait)],
]);

export const queues = listing("Queues", [
    figure("Ready", "ready"),
    figure("In flight", "in-flight"),
    figure("Delayed", "delayed"),
    figure("Blocked", "blocked"),
    figure("Prepared", "prepared"),
    figure("Dead", "dead", alarming),
    figure("Acknowledged", "acknowledged"),
    figure("Oldest", "oldest-age-ms", duration),
    figure("Lag", "lag-ms", duration),
]);

export const sagas = listing("Sagas", [
    figure("Active", "active"),
    figure("Ready", "ready"),
    figure("Claimed", "claimed"),
    figure("Parked", "parked", alarming),
    figure("Completed", "completed"),
    figure("Compensated", "compensated"),
    figure("Failed attempts", "failed-attempts"),
    figure("Lag", "lag-ms", duration),
]);

export function slow(visit) {
    const columns = [
        ["Time", ([, seconds]) => new Date(seconds * 1000).toLocaleString()],
        ["Command", ([, , , words]) => code(words.join(" "))],
        ["Client", ([, , , , address, name]) => code(`${address} ${name}`)],
        ["Duration", ([, , micros]) => duration(micros / 1000), "number"],
    ];
    const content = visit.poll(async () =>
        table(columns, await visit.get("slow"), "No command was slow on this server."),
    );
    return card("Slow commands", null, content);
}

// Scans only on request, because a scan may read from the disk.
export function keys(visit) {
    const [prefix, db] = [prefixOf(visit), visit.parameters.db ?? 0];
    const [prefixes, found] = [new Map(), []];
    let cursor = "0";
    const [content, message] = [html("div", {}), html("p", { class: "error", role: "alert" })];
    const more = html("button", { type: "button", hidden: "" }, "Scan more");
    const link = (target, text) => html("a", { href: visit.link({ prefix: target }) }, code(text));

    function render() {
        const total = [...prefixes.values()].reduce((sum, keys) => sum + keys, found.length);
        const prefixColumns = [
            ["Prefix", ([name]) => link(name, name)],
            ["Share", ([, keys]) => bar(keys / total)],
            ["Keys", ([, keys]) => count(keys), "number"],
        ];
        const expiry = ({ "ttl-ms": ms }) => (ms === -1 ? "never" : ms === null || ms < 0 ? "–" : `in ${duration(ms)}`);
        const keyColumns = [
            ["Key", (key) => code(key.name)],
            ["Type", (key) => badge(key.type ?? "–")],
            ["Expires", expiry, "number"],
        ];
        return [
            prefixes.size > 0 && table(prefixColumns, [...prefixes]),
            found.length > 0 && table(keyColumns, found),
            note(`${plural(total, "key")}${cursor === "0" ? "." : " so far; the scan is not complete."}`),
        ];
    }

    async function scan() {
        more.disabled = true;
        try {
            const step = await visit.get("keys", { db, cursor, prefix: hex(toBytes(prefix)) });
            for (const { name, count } of step.prefixes) prefixes.set(name, (prefixes.get(name) ?? 0) + count);
            found.push(...step.keys);
            cursor = step.cursor;
            content.replaceChildren(html("div", {}, render()));
            message.textContent = "";
        } catch (error) {
            message.textContent = error.message;
        }
        Object.assign(more, { disabled: false, hidden: cursor === "0" });
    }

    more.addEventListener("click", scan);
    scan();
    const parts = prefix.match(/[^:]*:|[^:]+/g) ?? [];
    const path = parts.map((part, at) => [" › ", link(parts.slice(0, at + 1).join(""), part)]);
    const database = html(
        "label",
        {},
        "Database ",
        html("input", { name: "db", type: "number", min: 0, value: db, required: "" }),
    );
    return card(
        "Keys",
        filter(visit, database),
        html("p", {}, link("", "all keys"), path),
        message,
        content,
        html("p", {}, more),
    );
}
