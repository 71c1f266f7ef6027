// The side panel of one service.

import { connections } from "./connections.js";
import { counters, symptoms, usage } from "./counters.js";
import { html } from "./dom.js";
import { watch } from "./feed.js";
import { capital, count, plural, rate, time } from "./format.js";
import { outcomeBadges, rules } from "./policy.js";
import { OUTCOME_HEADINGS, outcomeCells, release } from "./release.js";
import { isShown } from "./scope.js";
import { health, openUpdate } from "./services.js";
import { badge, hint, icon, loaded, notice, placeholder, tab, table } from "./widgets.js";

/** @import { Content } from "./dom.js" */
/** @import { Cluster, Details, Service, Task } from "./views.js" */
/** @import { Tone } from "./widgets.js" */

/** @type {Map<string, (service: Service, cluster: Cluster) => Content>} */
const TABS = new Map(Object.entries({
  tasks, counters, flows, connections, rules, backends, log, details,
}));

/** @type {Record<string, Tone | undefined>} The states of tasks and backends that are not in transition. */
const TONES = {
  running: "good",
  active: "good",
  complete: "idle",
  shutdown: "idle",
  pending: "warn",
  failed: "bad",
  rejected: "bad",
  orphaned: "bad",
  unreachable: "bad",
};

/** @param {string} state */
const toneOf = (state) => TONES[state] ?? "busy";

/** @param {Cluster} cluster @param {{ page: string, selected: string, section: string }} place */
export function panel(cluster, { page, selected, section }) {
  const close = html("a", { href: `#${page}`, class: "icon close", "aria-label": "Close" }, icon("close"));
  const service = cluster.services.find(({ id }) => id === selected);
  if (!service) return [close, placeholder("idle", "box", "No such service", "It may have been removed.")];
  const { tone, text } = health(service, cluster);
  const warnings = cluster.warnings.filter((warning) => warning.service === selected);
  const tabs = [...TABS.keys()].map((name) => tab(`#${page}/${selected}/${name}`, name === section, capital(name)));
  return [
    close,
    html("header", {},
      html("h2", {}, service.name),
      html("p", { class: "facts" }, badge(tone, text), service.image),
      service.canary === null && rollout(service, watch("service", selected).data),
      warnings.map((warning) => notice("warn", warning.text))),
    html("nav", { class: "tabs", "aria-label": "Sections" }, tabs),
    html("div", { class: "content", "data-key": `${selected}/${section}` }, TABS.get(section)?.(service, cluster)),
  ];
}

/** The progress of a rolling update, with a bar for each task. @param {Service} service @param {Details} [found] */
function rollout(service, found) {
  const update = openUpdate(service);
  if (!update || !found) return null;
  const bars = found.tasks.filter((task) => !task.retired)
    .map((task) => html("i", { class: task.outdated ? "old" : toneOf(task.state) }));
  return html("section", { class: "rollout" },
    html("strong", {}, capital(update.text)),
    html("span", {}, `${found.updated} of ${plural(service.desired, "task")} up to date`),
    html("div", {}, bars),
    service.update?.state !== "updating" && hint(service.update?.message ?? ""));
}

/** @param {Task} task */
const taskName = (task) => (task.slot === null ? task.id.slice(0, 6) : `#${task.slot}`);

/** @param {Service} service @param {Cluster} cluster */
function tasks(service, cluster) {
  const counted = watch("counters", service.id).data;
  const headings = ["Task", "State", "Node", "Image", "CPU", "Memory", "Since"];
  /** @param {Task[]} some */
  const list = (some) => table(headings, some.map((task) => [
    html("strong", { title: task.id }, taskName(task)),
    [badge(toneOf(task.state), task.state), task.error && html("small", {}, task.error)],
    cluster.nodes.find((node) => node.id === task.node)?.name,
    html("span", { title: task.image, class: task.outdated && "muted" }, task.image.split("/").pop()),
    ...usage(counted?.subjects.find(({ id }) => id === task.id)),
    time(task.since),
  ]), 4);
  return loaded(watch("service", service.id), ({ tasks, omitted }) => {
    const { current, earlier } = Object.groupBy(tasks, (task) => (task.retired ? "earlier" : "current"));
    return [
      service.canary !== null && release(service),
      current ? list(current) : hint("This service has no current task."),
      symptoms(counted),
      earlier && html("h3", {}, "Earlier tasks"),
      earlier && list(earlier),
      omitted > 0 && hint(`\`meshctl service ps\` lists ${omitted} more.`),
    ].flat();
  });
}

/** @param {Service} service */
function flows(service) {
  return loaded(watch("flows"), ({ flows, minutes, notes }) => {
    /** @param {"from" | "to"} own @param {"from" | "to"} other */
    const list = (own, other) => {
      const rows = flows.filter((it) => it[own].id === service.id && isShown(it)).map((flow) => [
        [html("strong", {}, flow[other].name), html("small", {}, flow.port, outcomeBadges(flow))],
        rate(flow.rate),
        count(flow.connections),
        count(flow.refused),
        time(flow.lastSeen),
      ]);
      const headings = [capital(other), "New", "Total", "Refused", "Last seen"];
      return rows.length ? table(headings, rows, 1) : hint("None.");
    };
    return [
      html("h3", {}, "Incoming"), list("to", "from"),
      html("h3", {}, "Outgoing"), list("from", "to"),
      hint(`Connections of the last ${minutes} minutes.`),
      ...notes.map((note) => hint(capital(note))),
    ];
  });
}

/** @param {Service} service */
function backends(service) {
  return loaded(watch("backends", service.id), ({ algorithm, backends, omitted, notes }) => {
    const rows = backends.map((backend) => [
      [html("strong", {}, backend.name), html("small", {}, [backend.node, ...backend.addresses].join(" · "))],
      backend.state === "active" && backend.ejectedBy.length > 0
        ? [badge("bad", "ejected"), html("small", {}, `by ${backend.ejectedBy.join(", ")}`)]
        : badge(toneOf(backend.state), backend.state),
      String(backend.weight),
      count(backend.open),
      rate(backend.rate),
    ]);
    const counted = backends.flatMap(({ name, canary, outcomes }) =>
      (outcomes ? [[canary ? `${name} (canary)` : name, ...outcomeCells(outcomes)]] : []));
    return [
      rows.length > 0 && table(["Backend", "State", "Weight", "Open", "New"], rows, 2),
      hint(rows.length ? `New connections are balanced by ${algorithm}.` : "This service has no backend."),
      counted.length > 0 && table(["Backend", ...OUTCOME_HEADINGS], counted, 1),
      omitted > 0 && hint(`\`meshctl service lb\` lists ${omitted} more.`),
      ...notes.map((note) => notice("warn", note)),
    ];
  });
}

/** @param {Service} service */
function log(service) {
  const names = new Map(watch("service", service.id).data?.tasks.map((task) => [task.id, taskName(task)]));
  return loaded(watch("log", service.id), ({ lines, error }) => {
    const rows = lines.map((line) => html("p", { "data-key": line.time, class: line.stderr && "stderr" },
      html("span", { class: "muted" }, `${time(line.time)} ${names.get(line.task) ?? line.task.slice(0, 6)}`),
      html("bdi", {}, line.text)));
    return [
      error && notice("warn", error),
      rows.length ? html("section", { class: "log", tabindex: 0 }, html("div", {}, rows)) : hint("The log is empty."),
    ];
  });
}

/** @param {Service} service */
function details({ id, stack, mode, image, ports }) {
  /** @param {Record<string, string>} pairs */
  const list = (pairs) =>
    html("dl", {}, Object.entries(pairs).flatMap(([key, text]) => [html("dt", {}, key), html("dd", {}, text || "–")]));
  return loaded(watch("service", id), ({ labels, vips }) => [
    list({ ID: id, Stack: stack, Mode: mode, Image: image, "Published ports": ports, VIPs: vips.join(", ") }),
    html("h3", {}, "Labels"),
    Object.keys(labels).length ? list(labels) : hint("None."),
  ]);
}
