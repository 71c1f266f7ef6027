// The health of services, their list, and the list of warnings.

import { html } from "./dom.js";
import { servicesInScope } from "./scope.js";
import { badge, hint, notice, placeholder, table } from "./widgets.js";

/** @import { Cluster, Service } from "./views.js" */
/** @import { Tone } from "./widgets.js" */
/** @typedef {{ tone: Tone, text: string }} Health */

/** @type {Record<string, Health | undefined>} */
const UPDATES = {
  updating: { tone: "busy", text: "updating" },
  paused: { tone: "warn", text: "update paused" },
  rollback_started: { tone: "busy", text: "rolling back" },
  rollback_paused: { tone: "warn", text: "rollback paused" },
};

/** The state of an update that has not finished. @param {Service} service */
export function openUpdate({ canary, update }) {
  const state = UPDATES[update?.state ?? ""];
  return state && canary !== null ? { ...state, text: `canary ${canary}%` } : state;
}

/** @param {Service} service @param {Cluster} cluster @returns {Health} */
export function health(service, cluster) {
  const { job, running, desired } = service;
  if (job) {
    const tone = job.failed ? "bad" : running ? "busy" : "idle";
    return { tone, text: job.failed ? `${job.failed} failed` : `${job.completed}/${job.total} completed` };
  }
  const update = openUpdate(service);
  const text = `${running}/${desired} ${update ? `· ${update.text}` : "running"}`;
  // An update in progress may stop the only task for a moment. If it pauses there, the service is down.
  if (running === 0 && desired > 0 && update?.tone !== "busy") return { tone: "bad", text };
  const hasWarning = cluster.warnings.some((warning) => warning.service === service.id);
  // A canary may run for days, so its colour must not hide a warning.
  if (update) return { tone: hasWarning && service.canary !== null ? "warn" : update.tone, text };
  if (running === 0) return { tone: "idle", text };
  return { tone: running < desired || hasWarning ? "warn" : "good", text };
}

/** @param {{ name: string }} named @param {string} query */
export const matches = ({ name }, query) => name.toLowerCase().includes(query.trim().toLowerCase());

/** @param {Cluster} cluster @param {string} query */
export function servicesPage(cluster, query) {
  const rows = servicesInScope(cluster).filter((it) => matches(it, query)).map((service) => {
    const { tone, text } = health(service, cluster);
    const link = html("a", { href: `#services/${service.id}`, "data-key": service.id }, service.name);
    return [link, badge(tone, text), service.stack, service.mode, service.image, service.ports];
  });
  if (rows.length === 0) return placeholder("idle", "box", "No service matches", "Escape clears the search.");
  return [html("h1", {}, "Services"), table(["Name", "Tasks", "Stack", "Mode", "Image", "Ports"], rows)];
}

/** @param {Cluster} cluster */
export function warningsPage({ warnings }) {
  const doctor = "`meshctl doctor` also tries the paths, names and ports.";
  if (warnings.length === 0) return placeholder("good", "check", "No warnings", doctor);
  return [
    html("h1", {}, "Warnings"),
    hint(`What \`meshctl status\` warns about. ${doctor}`),
    ...warnings.map(({ text, service }) =>
      notice("warn", text, service && html("a", { href: `#warnings/${service}` }, "Show service"))),
  ];
}
