// Polls the views that are on screen, and nothing while the tab is hidden. meshctl answers from its
// cache, and decides how often the cluster is asked.

/** @import { Views } from "./views.js" */
/** @typedef {{ title: string, message: string }} Failure */
/**
 * After a failure, `data` keeps the last good answer.
 * @template T
 * @typedef {{ data?: T, failure?: Failure }} Feed
 */
/** @typedef {Feed<unknown> & { text?: string, busy?: boolean }} Entry */

const POLL_MS = 1000;
const TIMEOUT_MS = 60_000;

/** @type {Map<string, Entry>} */
const entries = new Map();
/** @type {Set<string>} The views that the latest rendering used. */
const used = new Set();
let onChange = () => {};

/** Moves the token from the address bar to session storage, where it survives a reload. */
export function takeToken() {
  const token = /^#token=(\w+)$/.exec(location.hash)?.[1];
  if (!token) return;
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", "#map");
}

/**
 * Returns the latest state of a view. It is polled for as long as each rendering asks for it.
 * @template {keyof Views} Name
 * @param {Name} name
 * @param {string} [service]
 */
export function watch(name, service) {
  const path = service ? `${name}/${service}` : name;
  const entry = entries.get(path) ?? {};
  used.add(path);
  if (!entries.has(path)) {
    entries.set(path, entry);
    poll(entry, path);
  }
  return /** @type {Feed<Views[Name]>} */ (entry);
}

/**
 * Calls `render` whenever a view changes. Returns a function that renders at once.
 * @param {() => void} render
 */
export function start(render) {
  onChange = () => {
    used.clear();
    render();
    for (const path of entries.keys()) if (!used.has(path)) entries.delete(path);
  };
  setInterval(() => document.hidden || entries.forEach(poll), POLL_MS);
  return onChange;
}

/** @param {Entry} entry @param {string} path */
async function poll(entry, path) {
  if (entry.busy) return;
  const before = entry.text;
  entry.busy = true;
  Object.assign(entry, await request(path), { busy: false });
  if (entry.text !== before) onChange();
}

/** @param {string} path @returns {Promise<Entry>} */
async function request(path) {
  try {
    const response = await fetch(`views/${path}`, {
      headers: { Authorization: `Bearer ${sessionStorage.getItem("token")}` },
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    const text = await response.text();
    const data = JSON.parse(text);
    if (response.ok) return { text, data, failure: undefined };
    const title = response.status === 401 ? "This page needs its token" : "Cannot read the cluster";
    return { text, failure: { title, message: data.message } };
  } catch {
    const message = "Start `meshctl dashboard` again, and open the new address.";
    return { text: "", failure: { title: "meshctl does not answer", message } };
  }
}
