// The overview: this server's figures and charts, and the nodes and groups of its cluster.

import { chart, color, ring, SLOTS } from "./charts.js";
import { badge, bar, card, code, compact, count, duration, html, note, plural, size, table } from "./dom.js";

const HISTORY_MS = 15 * 60_000;
const ROLES = { leads: "leader", votes: "voter", follows: "learner" };
const CHARTS = [
    ["Commands per second", compact, { commands: "all", errors: "errors" }],
    ["Command execution time", duration, { "command-p50": "p50", "command-p99": "p99" }],
    ["Network per second", size, { received: "in", sent: "out" }],
    ["Durable write latency", duration, { "write-p50": "p50", "write-p99": "p99" }],
    ["Processor", (cores) => `${Math.round(cores * 1000) / 10} %`, { cpu: "used" }],
    ["Memory", size, { memory: "used" }],
];

function tiles({ version, clients, memory, disk, "uptime-ms": uptime }, latest) {
    const muted = (text) => html("div", { class: "muted" }, text);
    const tile = (title, figure, detail) =>
        html("div", { class: "card" }, muted(title), html("strong", {}, figure), detail);
    const meter = (share) => bar(share, share > 0.9 ? "bad" : "good");
    return [
        tile("Throughput", latest ? count(Math.round(latest.commands)) : "–", muted("commands per second")),
        tile("Clients", count(clients), muted("connected to this server")),
        tile(`Memory, of ${size(memory.size)}`, size(memory.used), meter(memory.used / memory.size)),
        disk && tile(`Disk, of ${size(disk.size)}`, `${size(disk.free)} free`, meter(1 - disk.free / disk.size)),
        tile("Uptime", duration(uptime), muted(`version ${version}`)),
    ];
}

function charts(samples) {
    if (samples.length === 0) return note("Waiting for the first sample.");
    return [
        CHARTS.map((definition) => chart(...definition, samples)),
        samples.at(-1).follows &&
            note("This node is a follower. The leader's console has the latencies of forwarded commands."),
    ];
}

function storage(info) {
    const columns = [
        ["SSTables", () => size(Number(info.table_bytes))],
        ["Write-ahead log", () => size(Number(info.log_bytes))],
        ["Durability", () => info.durability],
    ];
    const damaged = Number(info.damaged_blocks);
    return [
        table(columns, [info]),
        damaged > 0 && html("p", { class: "error" }, plural(damaged, "damaged block")),
        Number(info.slots_unreported) > 0 && html("p", { class: "error" }, "Some groups do not answer."),
        info.aof_last_write_status === "err" && html("p", { class: "error" }, "Writes are refused: the disk is full."),
    ];
}

// Converts an entry of CLUSTER SHARDS.
function toGroup({ slots, nodes }, status) {
    const replicas = nodes.map(({ ip, port, role, health }) => {
        const address = ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`;
        const label = status.nodes.find((node) => node.address === address)?.node ?? "?";
        return { label, address, isLeader: role === "master", isUp: health === "online" };
    });
    return { ranges: slots.flatMap((first, at) => (at % 2 ? [] : [[first, slots[at + 1]]])), replicas };
}

// Converts a group of CLUSTER STATUS.
function toDataGroup({ slots, leader, voters, table_bytes: bytes, state }, status) {
    const replicas = voters.map((label) => ({
        label,
        address: status.nodes.find(({ node }) => node === label)?.address ?? "removed",
        isLeader: label === leader,
        isUp: !status.unreachable.includes(label),
    }));
    return { ranges: [slots.split("-").map(Number)], replicas, bytes, state, hasLeader: leader !== null };
}

function topology({ shards, status, groups: entries, "source-link-down": isSourceLost }) {
    if (!status) {
        const title = isSourceLost ? "Source lost" : "Single server";
        const detail = isSourceLost ? "stale and read-only" : plural(shards, "shard");
        return ring([{ ranges: [[0, SLOTS - 1]], replicas: [] }], title, detail);
    }
    const groups = status.groups?.map((it) => toDataGroup(it, status)) ?? entries.map((it) => toGroup(it, status));
    const state = ({ node, behind }) => {
        if (status.unreachable.includes(node)) return badge("unreachable", "bad");
        if (behind === null || groups.length === 0) return badge("unknown", "warning");
        if (status.unready?.includes(node)) return badge("not ready", "warning");
        return badge(behind === 0 ? "in sync" : `${count(behind)} behind`, "good");
    };
    const nodeColumns = [
        ["Node", ({ node }) => node],
        ["Address", ({ address }) => code(address)],
        ["Version", ({ version }) => version],
        ["Role", ({ does }) => ROLES[does] ?? does],
        ["State", state],
    ];
    const labels = (isLeader) => (group) =>
        group.replicas.flatMap((replica) => (replica.isLeader === isLeader ? replica.label : [])).join(", ");
    const slots = (group) =>
        group.ranges.map((range) => [badge(range.map(count).join("–"), color(groups.indexOf(group))), " "]);
    const groupColumns = [
        ["Group's slots", slots],
        ["Leader", labels(true)],
        ["Followers", labels(false)],
    ];
    if (status.groups) {
        const health = (group) => (group.hasLeader ? group.state : [badge("no leader", "bad"), " ", group.state]);
        groupColumns.push(["SSTables", ({ bytes }) => size(bytes)], ["State", health]);
    }
    const caption = groups.length ? `${plural(groups.length, "group")} · ${status.consensus}` : "no leader";
    return [
        ring(groups, plural(status.nodes.length, "node"), caption),
        table(nodeColumns, status.nodes),
        groups.length > 0 && table(groupColumns, groups),
        note(status.advice),
        status.warnings.map((warning) => html("p", { class: "warning" }, warning)),
        status.transfers.map((it) =>
            note(`Snapshot for node ${it.node}: ${size(it.bytes_done)} of ${size(it.bytes_total)}`),
        ),
    ];
}

export function overview(visit) {
    let samples = [];
    const plots = html("div", { class: "charts" });
    const figures = visit.poll(async () => {
        const server = await visit.get("server", { after: samples.at(-1)?.time ?? 0 }).catch((error) => {
            plots.classList.add("stale");
            if (error.status === 403) plots.replaceChildren();
            throw error;
        });
        samples = [...samples, ...server.samples].filter(({ time }, _, all) => all.at(-1).time - time < HISTORY_MS);
        plots.classList.remove("stale");
        plots.replaceChildren(...html("div", {}, charts(samples)).childNodes);
        return html("div", { class: "tiles" }, tiles(server, samples.at(-1)));
    });
    const panel = (title, path, render) =>
        card(
            title,
            null,
            visit.poll(() => visit.get(path).then(render)),
        );
    const side = html("div", {}, panel("Ring", "ring", topology), panel("Storage", "storage", storage));
    return [figures, html("div", { class: "overview" }, side, plots)];
}
