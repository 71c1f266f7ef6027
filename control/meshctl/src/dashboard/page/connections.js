// One service's single connections, as they are opened.

import { html } from "./dom.js";
import { watch } from "./feed.js";
import { count, time } from "./format.js";
import { TONES } from "./policy.js";
import { passesFilter } from "./scope.js";
import { badge, hint, loaded, notice, table } from "./widgets.js";

/** @import { Connection, Connections, Service } from "./views.js" */

/** @type {Connections | undefined} */
let shown;

/** @param {Connection} it */
function row(it) {
  const details = [`${it.client} → ${it.server}`, it.label && `, by ${it.label}`];
  return [
    [html("bdi", {}, `${it.from} → ${it.to}`), html("small", {}, details)],
    badge(it.outcome === "opened" ? "good" : TONES[it.outcome], it.outcome),
    [time(it.time), html("small", {}, it.node)],
  ];
}

/** A section of the panel. @param {Service} service */
export function connections({ id }) {
  return loaded(watch("connections", id), (latest) => {
    // Nobody can read or copy a row that moves every second.
    const isHeld = document.querySelector(`[data-key="${id}/connections"] table:hover`);
    if (!shown || !isHeld) shown = latest;
    const { opened, failed, lost, uncounted, error } = shown;
    const all = [...failed, ...opened].sort((a, b) => Date.parse(b.time) - Date.parse(a.time));
    const passed = all.filter((it) => passesFilter(it.from, it.to, it.client, it.server, it.outcome));
    return [
      error && notice("bad", error),
      ...Object.entries(uncounted).map(([node, why]) => hint(`${node} is not followed: ${why}`)),
      lost > 0 && hint(`${count(lost)} came faster than they were read, and are missing.`),
      hint(all.length ? "Point at the list to hold it still." : "Waiting for a new connection…"),
      passed.length < all.length && hint(`The filter hides ${all.length - passed.length} of the last ${all.length}.`),
      passed.length > 0 && table(["Connection", "Outcome", "Seen"], passed.map(row), 1),
    ];
  });
}
