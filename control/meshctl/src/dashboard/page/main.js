// Renders the page that the URL names, `#PAGE/SERVICE/SECTION`, and handles the keyboard.

import { fit, ZOOM_KEYS } from "./camera.js";
import { byId, focusKey, html, update } from "./dom.js";
import { start, takeToken, watch } from "./feed.js";
import { capital } from "./format.js";
import { drawMap, step } from "./map.js";
import { nodesPage } from "./nodes.js";
import { panel } from "./panel.js";
import { denialsPage } from "./policy.js";
import { offerStacks, onScopeChange, servicesInScope } from "./scope.js";
import { matches, servicesPage, warningsPage } from "./services.js";
import { badge, loading, notice, placeholder, tab } from "./widgets.js";

/** @import { Content } from "./dom.js" */
/** @import { Feed } from "./feed.js" */
/** @import { Cluster } from "./views.js" */

const PAGES = ["map", "services", "nodes", "warnings", "denials"];
/** The pages to which the search and the choice of a stack apply. */
const FILTERED = ["map", "services", "denials"];

const search = /** @type {HTMLInputElement} */ (byId("search"));
takeToken();
let place = readPlace();
const refresh = start(render);
onScopeChange(() => {
  refresh();
  fit();
});

function readPlace() {
  const [page, selected = "", section = "tasks"] = location.hash.slice(1).split("/");
  return { page: PAGES.includes(page) ? page : "map", selected, section };
}

function render() {
  const feed = watch("cluster");
  const content = pageContent(feed);
  byId("map").hidden = Boolean(content);
  const side = feed.data && place.selected && panel(feed.data, place);
  renderHeader(feed);
  offerStacks(FILTERED.includes(place.page) ? feed.data : undefined);
  byId("page").hidden = !content;
  byId("panel").hidden = !side;
  update(byId("page"), content);
  update(byId("panel"), side);
  if (feed.data && !content) drawMap(feed.data, watch("flows"), place.selected, search.value);
}

/** @param {Feed<Cluster>} feed */
function renderHeader({ data, failure }) {
  const counts = [0, data?.services.length, data?.nodes.length, data?.warnings.length];
  update(byId("pages"), PAGES.map((page, at) => {
    const count = Boolean(counts[at]) && html("b", { class: page === "warnings" ? "warn" : "idle" }, `${counts[at]}`);
    return tab(`#${page}`, page === place.page, capital(page), count);
  }));
  update(byId("live"), failure ? badge("bad", "Disconnected") : data && badge("good", `Live from ${data.node}`));
  const stale = data && failure && `${failure.title}, so this is the last known state. ${capital(failure.message)}`;
  update(byId("banner"), stale && notice("bad", stale));
  document.body.classList.toggle("stale", Boolean(stale));
  document.title = data ? `${data.node} · mesh` : "mesh";
}

/** Returns null if the map is to be shown. @param {Feed<Cluster>} feed @returns {Content} */
function pageContent({ data: cluster, failure }) {
  if (!cluster) return failure ? placeholder("bad", "warning", failure.title, capital(failure.message)) : loading();
  if (place.page === "warnings") return warningsPage(cluster);
  if (place.page === "nodes") return nodesPage(cluster);
  if (cluster.nodes.length === 0) {
    const reasons = cluster.warnings.map((warning) => capital(warning.text));
    return placeholder("warn", "warning", `${cluster.node} cannot list the services`, ...reasons);
  }
  if (cluster.services.length === 0) {
    return placeholder("busy", "box", "No services yet", "Services appear here as soon as you create them.",
      "`meshctl stack deploy -c compose.yml shop`");
  }
  if (servicesInScope(cluster).length === 0) {
    return placeholder("idle", "box", "This stack has no services", "Choose another one above.");
  }
  if (place.page === "services") return servicesPage(cluster, search.value);
  if (place.page === "denials") return denialsPage(cluster, search.value);
  // The flows decide the layout, so a map without them would jump a moment later.
  const flows = watch("flows");
  return flows.data || flows.failure ? null : loading();
}

addEventListener("hashchange", () => {
  takeToken();
  const before = place;
  place = readPlace();
  refresh();
  if (place.selected === before.selected) return;
  if (place.selected) byId("panel").focus();
  else focusKey(byId(place.page === "map" ? "map" : "page"), before.selected);
});

search.addEventListener("input", () => {
  if (FILTERED.includes(place.page)) refresh();
  else location.hash = "services";
});

function endSearch() {
  search.value = "";
  search.blur();
  refresh();
}

function openMatch() {
  const { data } = watch("cluster");
  const found = data && servicesInScope(data).find((service) => matches(service, search.value));
  if (!found) return;
  location.hash = `${place.page}/${found.id}`;
  endSearch();
}

/** @param {KeyboardEvent} event @returns {Record<string, (() => unknown) | undefined>} */
function keysFor({ target }) {
  if (target === search) return { Escape: endSearch, Enter: openMatch };
  if (target === byId("stack")) return { Escape: () => byId("stack").blur() };
  if (target === byId("filter")) return { Escape: () => byId("filter").blur() };
  const everywhere = {
    ...Object.fromEntries(PAGES.map((page, at) => [at + 1, () => (location.hash = page)])),
    "/": () => search.focus(),
    Escape: () => (place.selected ? (location.hash = place.page) : endSearch()),
  };
  if (byId("map").hidden) return everywhere;
  const arrows = byId("panel").matches(":focus-within") ? {} : {
    ArrowLeft: () => step(-1, 0),
    ArrowRight: () => step(1, 0),
    ArrowUp: () => step(0, -1),
    ArrowDown: () => step(0, 1),
  };
  return { ...everywhere, ...ZOOM_KEYS, ...arrows };
}

addEventListener("keydown", (event) => {
  const action = keysFor(event)[event.key];
  if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  action();
});

const { style } = document.documentElement;
style.colorScheme = localStorage.getItem("theme") ?? "";
byId("theme").addEventListener("click", () => {
  const current = style.colorScheme || (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  style.colorScheme = current === "dark" ? "light" : "dark";
  localStorage.setItem("theme", style.colorScheme);
});

refresh();
