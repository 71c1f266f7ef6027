// The part of the cluster that is shown: all stacks or one, with or without removed peers, and the
// connections that pass a filter. The choice is in the address, so it survives a reload.

import { byId, html, update } from "./dom.js";

/** @import { Cluster, Flow } from "./views.js" */

const chosen = new URLSearchParams(location.search);
const stacks = /** @type {HTMLSelectElement} */ (byId("stack"));
const removed = /** @type {HTMLInputElement} */ (byId("removed"));
removed.checked = chosen.has("removed");
const filter = /** @type {HTMLInputElement} */ (byId("filter"));
filter.value = chosen.get("filter") ?? "";

/** @param {() => void} render */
export function onScopeChange(render) {
  /** @param {string} name @param {string} value */
  const choose = (name, value) => {
    if (value) chosen.set(name, value);
    else chosen.delete(name);
    history.replaceState(null, "", `?${chosen}${location.hash}`);
    render();
  };
  stacks.addEventListener("change", () => choose("stack", stacks.value));
  removed.addEventListener("change", () => choose("removed", removed.checked ? "1" : ""));
  filter.addEventListener("input", () => choose("filter", filter.value));
}

/** The chosen stack stays on offer after its removal, as it may return. @param {Cluster} [from] */
export function offerStacks(from) {
  const stack = chosen.get("stack") ?? "";
  const names = [...new Set(["", stack, ...from?.services.map((it) => it.stack) ?? []])].sort();
  update(stacks, names.map((value) => html("option", { value }, value || "All stacks")));
  if (stacks.value !== stack) stacks.value = stack;
  stacks.hidden = !from || names.length === 1;
}

/** @param {Cluster} cluster */
export function servicesInScope({ services }) {
  return services.filter(({ stack }) => stack === (chosen.get("stack") || stack));
}

/** The flows with an end in the chosen stack. @param {Flow[]} flows @param {Cluster} cluster */
export function flowsInScope(flows, cluster) {
  if (!chosen.get("stack")) return flows;
  const ids = new Set(servicesInScope(cluster).map(({ id }) => id));
  return flows.filter(({ from, to }) => ids.has(from.id) || ids.has(to.id));
}

/** @param {Flow} flow */
export const isShown = (flow) => removed.checked || !flow.removed;

/** Each word of the filter must occur in the facts, or with a leading `-` must not. @param {string[]} facts */
export function passesFilter(...facts) {
  // A filter that the user cannot see must hide nothing.
  if (byId("map").hidden) return true;

  const text = facts.join(" ").toLowerCase();
  const words = filter.value.toLowerCase().split(/\s+/).filter((word) => word !== "-");
  return words.every((word) => (word.startsWith("-") ? !text.includes(word.slice(1)) : text.includes(word)));
}
