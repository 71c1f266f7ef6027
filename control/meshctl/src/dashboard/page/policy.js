// Network policy: the flows that rules forbid, and one service's rules.

import { html } from "./dom.js";
import { watch } from "./feed.js";
import { capital, shorten, time } from "./format.js";
import { outcomesOf, severity, tally, worst } from "./outcomes.js";
import { flowsInScope } from "./scope.js";
import { matches } from "./services.js";
import { badge, hint, loaded, notice, placeholder, table } from "./widgets.js";

/** @import { Cluster, Flow, Rule, Service } from "./views.js" */

export const TONES = /** @type {const} */ ({ refused: "warn", audited: "audit", denied: "bad" });

/** @param {Flow} flow */
export const outcomeBadges = (flow) => outcomesOf(flow).map((outcome) => badge(TONES[outcome], tally([flow], outcome)));

/** Outside clients come last, because scanners are denied all day. @param {Flow[]} flows */
function forbidden(flows) {
  return flows.filter((flow) => flow.forbiddenBy.length > 0)
    .sort((a, b) => Number(!a.from.id) - Number(!b.from.id) || severity([b]) - severity([a]));
}

/** The link to a service's rules on the map. Other peers have no panel. @param {string} id @param {Cluster} cluster */
const rulesAt = (id, { services }) => services.some((service) => service.id === id) && `#map/${id}/rules`;

/** Names the first forbidden flow above the map. @param {Flow[]} flows @param {Cluster} cluster */
export function firstForbidden(flows, cluster) {
  const [first, ...others] = forbidden(flows);
  if (!first) return null;
  const outcome = worst([first]) ?? "denied";
  const { owner } = first.forbiddenBy.find(({ audit }) => !audit) ?? first.forbiddenBy[0];
  const text = `${capital(outcome)}: ${shorten(first.from.name, 28)} → ${shorten(first.to.name, 28)}, ${first.port}`;
  return html("p", { class: "forbidden" },
    html("a", { class: `badge ${TONES[outcome]}`, href: rulesAt(owner, cluster) || "#denials" }, text),
    others.length > 0 && html("a", { href: "#denials" }, `and ${others.length} more`));
}

/** @param {Flow} flow @param {Cluster} cluster */
function labels(flow, cluster) {
  return flow.forbiddenBy.map(({ owner, text, lastSeen }) => {
    const href = rulesAt(owner, cluster);
    return html("small", {}, href ? html("a", { href }, text) : text, `, last at ${time(lastSeen)}`);
  });
}

/** @param {Cluster} cluster @param {string} query */
export function denialsPage(cluster, query) {
  return loaded(watch("flows"), ({ flows, minutes, notes }) => {
    const [all, gaps] = [forbidden(flowsInScope(flows, cluster)), notes.map(capital)];
    if (all.length === 0) {
      return placeholder(gaps.length ? "warn" : "good", "check", "No denials",
        `No denied or audited connection was counted in the last ${minutes} minutes.`,
        "`meshctl flows --denied` looks further back.", ...gaps);
    }
    const rows = all.filter(({ from, to }) => matches(from, query) || matches(to, query))
      .map((flow) => [flow.from.name, flow.to.name, flow.port, outcomeBadges(flow), labels(flow, cluster)]);
    if (rows.length === 0) return placeholder("idle", "box", "No denial matches", "Escape clears the search.");
    return [
      html("h1", {}, "Denials"),
      hint(`Connections of the last ${minutes} minutes that no rule allows. Audit mode lets them pass.`),
      table(["From", "To", "Port", "Connections", "Forbidden by"], rows),
      ...gaps.map(hint),
    ];
  });
}

/** @param {string} title @param {string} label @param {Rule[] | null} list */
function direction(title, label, list) {
  const heading = html("h3", {}, title);
  if (!list) return [heading, hint(`Open: the service has no \`${label}\`.`)];
  if (list.length === 0) return [heading, hint(`Closed: \`${label}\` allows nothing.`)];
  const rows = list.map(({ text, unmatched }) =>
    [html("bdi", {}, text), unmatched && badge("warn", "selects nothing")]);
  return [heading, table([label, ""], rows, 1)];
}

/** A section of the panel. @param {Service} service @param {Cluster} cluster */
export function rules({ id }, cluster) {
  const { data, failure } = watch("flows");
  const rows = forbidden(data?.flows ?? []).filter(({ from, to }) => from.id === id || to.id === id).map((flow) => [
    [html("bdi", {}, `${flow.from.name} → ${flow.to.name}, ${flow.port}`), ...labels(flow, cluster)],
    outcomeBadges(flow),
  ]);
  return loaded(watch("rules", id), ({ audit, inbound, outbound, closedBy, omitted }) => {
    const mode = audit
      ? [badge("audit", "audit"), "What no rule allows is counted, and passes."]
      : [badge("good", "enforce"), "What no rule allows is denied."];
    return [
      html("p", { class: "facts" }, inbound || outbound ? mode : [badge("idle", "open"), "This service has no rules."]),
      closedBy.length > 0 && hint(`\`mesh.policy=deny\` on ${closedBy.join(", ")} closes both directions.`),
      ...direction("Incoming", "mesh.allow-from", inbound),
      ...direction("Outgoing", "mesh.allow-to", outbound),
      omitted > 0 && hint(`The labels under Details have ${omitted} more.`),
      failure && notice("warn", `Connections are not up to date: ${failure.message}`),
      rows.length > 0 && html("h3", {}, `Forbidden in the last ${data?.minutes} minutes`),
      rows.length > 0 && table(["Flow", "Connections"], rows, 1),
    ];
  });
}
