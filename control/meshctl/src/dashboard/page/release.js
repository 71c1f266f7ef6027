// A canary beside its stable version, and what became of the connections to backends.

import { html } from "./dom.js";
import { watch } from "./feed.js";
import { capital, count, roundTrip } from "./format.js";
import { badge, hint, loaded, table } from "./widgets.js";

/** @import { Outcomes, Service, Version } from "./views.js" */

const FAILURES = /** @type {const} */ ([
  ["refused", "refused"], ["reset", "reset"], ["unanswered", "unanswered"], ["silent", "silent"],
  ["serverErrors", "HTTP 5xx"],
]);

export const OUTCOME_HEADINGS = ["Connections", "Failed", "Handshake"];

/** @param {Outcomes} outcomes */
export function outcomeCells(outcomes) {
  const failures = FAILURES.filter(([kind]) => outcomes[kind] > 0)
    .map(([kind, name]) => html("p", {}, badge("warn", `${count(outcomes[kind])} ${name}`)));
  const handshake = outcomes.handshakeMicros ? roundTrip(outcomes.handshakeMicros) : "–";
  const delay = outcomes.delayMicros > 0
    && html("small", {}, `answer ${roundTrip(outcomes.delayMicros)}`);
  const oneWay = outcomes.oneWay > 0 && html("small", {}, `${count(outcomes.oneWay)} one-way`);
  const connections = [count(outcomes.connections), oneWay];
  return [connections, failures.length ? failures : "0", [handshake, delay]];
}

/** @param {string} title @param {Version} version */
function row(title, { image, healthy, desired, restarts, outcomes }) {
  const name = [html("strong", {}, title), html("small", { title: image }, image.split("/").pop())];
  const ended = restarts > 0 && html("small", {}, `${restarts} restarted`);
  return [name, [`${healthy}/${desired}`, ended], ...outcomeCells(outcomes)];
}

/** @param {Service} service */
export function release({ id, name }) {
  return loaded(watch("release", id), (found) => {
    if (!found) return null;
    const { percent, verdict, reason, promoted, automatic, stable, canary, notes } = found;
    const tone = verdict === "good" || verdict === "bad" ? verdict : "busy";
    const command = `\`meshctl service ${verdict === "bad" ? "rollback" : "promote"} ${name}\``;
    const next = automatic ? "The leader acts on the verdict." : verdict !== "open" && command;
    return html("section", { class: "release" },
      html("p", { class: "facts" }, badge(tone, `Verdict: ${verdict}`), capital(reason)),
      table(["Version", "Healthy", ...OUTCOME_HEADINGS],
        [row(`Stable ${100 - percent}%`, stable), row(`Canary ${percent}%`, canary)], 1),
      promoted ? hint("It is promoted, and waits for its tasks.") : next && hint(next),
      notes.map(hint));
  });
}
