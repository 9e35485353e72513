// Builds elements and formats figures. Strings only ever become text nodes.

function fill(element, attributes, children) {
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children.flat(2).filter((child) => child != null && child !== false));
    return element;
}

export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) =>
    fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

export const code = (text) => html("code", {}, text);
export const badge = (text, tone = "") => html("span", { class: `badge ${tone}` }, text);
export const note = (text) => html("p", { class: "muted" }, text);
export const bar = (share, tone = "good") =>
    svg("svg", { class: `bar ${tone}` }, svg("rect", { width: `${100 * share}%`, height: "100%" }));

export function card(title, tools, ...children) {
    const toolbar = html("div", { class: "toolbar" }, html("h2", {}, title), tools);
    return html("section", { class: "card", "aria-label": title }, toolbar, ...children);
}

// A column is a title, a function from a row to its cell, and optionally a class.
export function table(columns, rows, emptyText) {
    if (rows.length === 0) return html("p", { class: "empty" }, emptyText);
    const titles = columns.map(([title, , kind = ""]) => html("th", { class: kind }, title));
    const cells = (row) => columns.map(([, cell, kind = ""]) => html("td", { class: kind }, cell(row)));
    const lines = rows.map((row) => html("tr", {}, cells(row)));
    return html(
        "div",
        { class: "scroll" },
        html("table", {}, html("thead", {}, html("tr", {}, titles)), html("tbody", {}, lines)),
    );
}

export const count = new Intl.NumberFormat("en").format;
export const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

const withUnits = (units) => (value) => {
    const [unit, size] = Object.entries(units).findLast(([, size], at) => at === 0 || value >= size);
    return value === 0 ? "0" : `${Number((value / size).toPrecision(3))} ${unit}`;
};
export const size = withUnits({ B: 1, kB: 1e3, MB: 1e6, GB: 1e9, TB: 1e12 });
// Takes milliseconds.
export const duration = withUnits({ µs: 1e-3, ms: 1, s: 1e3, min: 6e4, h: 36e5, d: 864e5 });

export const utf8 = (text) => [...new TextEncoder().encode(text)];
export const hex = (bytes) => bytes.map((byte) => byte.toString(16).padStart(2, "0")).join("");

// The bytes of a name as the server shows it, with `\xNN` and `\\`.
export function toBytes(name) {
    const escaped = (part) => (part === "\\\\" ? 0x5c : Number.parseInt(part.slice(2), 16));
    return name.split(/(\\\\|\\x[0-9a-fA-F]{2})/).flatMap((part, at) => (at % 2 ? escaped(part) : utf8(part)));
}
