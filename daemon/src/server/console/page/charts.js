// Draws time series and the ring of hash slots.

import { card, count, html, svg } from "./dom.js";

const [LEFT, RIGHT, TOP, BOTTOM] = [50, 420, 6, 151];
// A line is interrupted where samples are further apart.
const GAP_MS = 5000;
export const SLOTS = 16_384;

const clock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }).format;
export const color = (index) => `color-${index % 5}`;

function axisMax(value) {
    const power = 10 ** Math.floor(Math.log10(value || 1));
    return power * [1, 2, 3, 4, 6, 8, 10].find((step) => step * power >= value);
}

function unbrokenRuns(samples, field) {
    const runs = [];
    for (const sample of samples.filter((sample) => sample[field] !== null)) {
        if (runs.length === 0 || sample.time - runs.at(-1).at(-1).time > GAP_MS) runs.push([]);
        runs.at(-1).push(sample);
    }
    return runs;
}

// `series` maps fields of the samples to their labels.
export function chart(title, format, series, samples) {
    const [fields, latest] = [Object.keys(series), samples.at(-1)];
    const span = Math.max(latest.time - samples[0].time, 60_000);
    const max = axisMax(Math.max(...samples.flatMap((sample) => fields.map((field) => sample[field]))));
    const x = (sample) => RIGHT - ((latest.time - sample.time) / span) * (RIGHT - LEFT);
    const y = (value) => BOTTOM - (value / max) * (BOTTOM - TOP);
    const axes = [0, 0.5, 1].map((share, at) => {
        const [level, time] = [y(share * max), latest.time - (1 - share) * span];
        return [
            svg("line", { x1: LEFT, x2: RIGHT, y1: level, y2: level }),
            svg("text", { x: LEFT - 6, y: level + 3, "text-anchor": "end" }, format(share * max)),
            svg("text", { x: x({ time }), y: BOTTOM + 16, "text-anchor": ["start", "middle", "end"][at] }, clock(time)),
        ];
    });
    const curves = fields.map((field, at) =>
        unbrokenRuns(samples, field).map((run) => {
            const d = `M${run.map((sample) => `${x(sample)},${y(sample[field])}`).join("L")}h0`;
            const area = svg("path", { class: "area", d: `${d}V${BOTTOM}H${x(run[0])}Z` });
            return svg("g", { class: color(at) }, area, svg("path", { class: "curve", d }));
        }),
    );
    const [legend, cursor] = [html("div", { class: "legend" }), svg("path", { class: "cursor" })];
    const plot = svg(
        "svg",
        { class: "plot", viewBox: `0 0 ${RIGHT} ${BOTTOM + 18}`, role: "img" },
        axes,
        curves,
        cursor,
    );
    const point = (sample) => {
        const figure = (field) => html("b", {}, sample[field] === null ? "–" : format(sample[field]));
        legend.replaceChildren(
            ...fields.map((field, at) => html("span", { class: color(at) }, `${series[field]} `, figure(field))),
        );
        if (sample !== latest) legend.prepend(html("span", { class: "muted" }, clock(sample.time)));
        cursor.setAttribute("d", sample === latest ? "" : `M${x(sample)},${TOP}V${BOTTOM}`);
    };
    // A refreshed chart appears under a resting pointer.
    plot.onpointerenter = plot.onpointermove = (event) => {
        const { left, width } = plot.getBoundingClientRect();
        point(samples.find((sample) => x(sample) >= ((event.clientX - left) / width) * RIGHT) ?? latest);
    };
    plot.onpointerleave = () => point(latest);
    point(latest);
    return card(title, legend, plot);
}

const RADIUS = 112;

function onRing(slot, radius = RADIUS) {
    const angle = (2 * Math.PI * slot) / SLOTS;
    return [radius * Math.sin(angle), -radius * Math.cos(angle)];
}

function arc([first, last]) {
    const gap = Math.min(30, (last + 1 - first) / 4);
    const [from, middle, to] = [first + gap, (first + last + 1) / 2, last + 1 - gap].map((slot) => onRing(slot));
    const bend = `A${RADIUS},${RADIUS} 0 0 1 `;
    return svg(
        "path",
        { class: "arc", d: `M${from}${bend}${middle}${bend}${to}` },
        svg("title", {}, `Slots ${count(first)}–${count(last)}`),
    );
}

// Spreads a group's replicas over its longest range, and shrinks them to fit.
function replicaMarks({ ranges, replicas }) {
    if (ranges.length === 0) return [];
    const [first, last] = ranges.reduce((a, b) => (b[1] - b[0] > a[1] - a[0] ? b : a));
    const step = (last + 1 - first) / replicas.length;
    return replicas.map(({ label, address, isLeader, isUp }, at) => {
        const transform = `translate(${onRing(first + (at + 0.5) * step)}) scale(${Math.min(1, step / 900)})`;
        const attributes = { class: `replica ${isLeader ? "leader" : ""} ${isUp ? "" : "bad"}`, transform };
        return svg(
            "g",
            attributes,
            svg("title", {}, address),
            svg("circle", { r: isLeader ? 18 : 15 }),
            svg("text", {}, label),
        );
    });
}

// Each group has `ranges` of slots, both ends included, and `replicas`.
export function ring(groups, headline, caption) {
    return svg(
        "svg",
        { class: "ring", viewBox: "-140 -140 280 280", role: "img", "aria-label": `${headline}, ${caption}` },
        svg("circle", { class: "track", r: RADIUS }),
        groups.map((group, at) => svg("g", { class: color(at) }, group.ranges.map(arc), replicaMarks(group))),
        svg("text", { class: "total", y: -8 }, headline),
        svg("text", { y: 18 }, caption),
    );
}
