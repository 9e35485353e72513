// Signs in, switches between views, and polls for the one that is shown.

import { hex, html, utf8 } from "./dom.js";
import { overview } from "./overview.js";
import { keys, locks, queues, sagas, slow } from "./tables.js";

const POLL_MS = 2000;
const TIMEOUT_MS = 30_000;
const VIEWS = new Map([
    ["overview", ["Overview", overview]],
    ["keys", ["Keys", keys]],
    ["locks", ["Locks", locks]],
    ["queues", ["Queues", queues]],
    ["sagas", ["Sagas", sagas]],
    ["slow", ["Slow commands", slow]],
]);

const byId = (id) => document.getElementById(id);
// Kept only here, never in the browser's storage.
let credentials = null;
let current = null;

async function request(login, path, parameters) {
    const options = { headers: { Authorization: `Corering ${login}` }, signal: AbortSignal.timeout(TIMEOUT_MS) };
    const response = await fetch(`api/${path}?${new URLSearchParams(parameters)}`, options).catch(() => {
        throw new Error("The server does not respond.");
    });
    if (response.ok) return response.json();
    throw Object.assign(new Error(await response.text()), { status: response.status });
}

// One visit to a view. Its requests end when the user leaves.
class Visit {
    constructor(name, query) {
        this.name = name;
        this.parameters = Object.fromEntries(new URLSearchParams(query));
    }

    link(changes) {
        return `#${this.name}?${new URLSearchParams({ ...this.parameters, ...changes })}`;
    }

    async get(path, parameters) {
        try {
            return await request(credentials, path, parameters);
        } catch (error) {
            if (error.status === 401 && current === this) signOut(error.message);
            throw error;
        }
    }

    // Returns an element that shows the latest result of `render`. After a failure it is dimmed.
    poll(render) {
        const [message, content] = [html("p", { class: "error", role: "alert" }), html("div", {})];
        const refresh = async () => {
            try {
                const next = html("div", {}, await render());
                const isSelected = !getSelection().isCollapsed && content.contains(getSelection().anchorNode);
                content.removeAttribute("class");
                if (!isSelected && !next.isEqualNode(content)) content.replaceChildren(...next.childNodes);
                message.textContent = "";
            } catch (error) {
                message.textContent = error.message || "The request failed.";
                content.className = "stale";
                if (error.status === 403) content.replaceChildren();
            }
        };
        const repeat = async () => {
            if (current !== this) return;
            if (!document.hidden) await refresh();
            setTimeout(repeat, POLL_MS);
        };
        repeat();
        return html("div", {}, message, content);
    }
}

function show() {
    byId("sign-in").hidden = credentials !== null;
    byId("tabs").hidden = byId("account").hidden = credentials === null;
    const [wanted, query] = location.hash.slice(1).split("?");
    const name = VIEWS.has(wanted) ? wanted : "overview";
    const tab = ([id, [title]]) => html("a", { href: `#${id}`, "aria-current": id === name }, title);
    byId("tabs").replaceChildren(...[...VIEWS].map(tab));
    current = credentials && new Visit(name, query);
    byId("view").replaceChildren(...(current ? [VIEWS.get(name)[1](current)].flat() : []));
}

function signOut(reason) {
    credentials = null;
    byId("refusal").textContent = reason;
    show();
}

async function signIn(login) {
    try {
        byId("user").textContent = (await request(login, "user")).name;
        credentials = login;
        show();
    } catch (error) {
        signOut(error.message);
    }
}

byId("sign-in").addEventListener("submit", async (event) => {
    event.preventDefault();
    const { user, password } = event.target.elements;
    await signIn(`${hex(utf8(user.value))}:${hex(utf8(password.value))}`);
    password.value = "";
});
byId("sign-out").addEventListener("click", () => signOut(""));
addEventListener("hashchange", show);
document.title = `Corering · ${location.host}`;
signIn("anonymous");
