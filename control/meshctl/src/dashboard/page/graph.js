// Turns services and flows into the vertices and edges of the map.

import { severity } from "./outcomes.js";

/** @import { Flow, Service } from "./views.js" */
/**
 * A service, or another peer. Other peers are at the rim of the map: clients on the left, servers on the right.
 * `members` names the peers that share a vertex.
 * @typedef {{ id: string, name: string, members?: string[], service?: Service, rim?: "from" | "to" }} Vertex
 */
/**
 * All flows from one vertex to another. A `foreign` edge comes from outside its server's stack.
 * @typedef {{ id: string, from: string, to: string, rate: number, flows: Flow[], foreign: boolean }} Edge
 */
/** @typedef {{ vertices: Vertex[], edges: Edge[] }} Graph */

/** The maximum number of vertices on each side of the rim. */
const RIM_MAX = 8;

/** @param {{ id: string }} a @param {{ id: string }} b */
const inIdOrder = (a, b) => (a.id < b.id ? -1 : 1);

/** @param {Service[]} services @param {Flow[]} flows @returns {Graph} */
export function graphOf(services, flows) {
  const ids = new Set(services.map((service) => service.id));
  const stacks = new Map(services.map(({ id, stack }) => [id, stack]));
  const [clients, servers] = [rimOf(flows, "from", ids), rimOf(flows, "to", ids)];
  /** @type {Map<string, Edge>} */
  const edges = new Map();
  for (const flow of flows) {
    const from = clients.get(flow)?.id ?? flow.from.id;
    const to = servers.get(flow)?.id ?? flow.to.id;
    const id = `${from}>${to}`;
    const foreign = stacks.has(to) && stacks.get(from) !== stacks.get(to);
    const edge = edges.get(id) ?? { id, from, to, rate: 0, flows: [], foreign };
    edge.rate += flow.rate;
    edge.flows.push(flow);
    edges.set(id, edge);
  }
  const rim = [...new Set([...clients.values(), ...servers.values()])].sort(inIdOrder);
  return {
    vertices: [...services.map((service) => ({ id: service.id, name: service.name, service })), ...rim],
    edges: [...edges.values()].sort(inIdOrder),
  };
}

/**
 * Finds the vertex of each flow that has no service at this end. The least busy peers share a vertex,
 * but those with denied, audited or refused connections are the last to do so.
 * @param {Flow[]} flows @param {"from" | "to"} rim @param {Set<string>} services
 * @returns {Map<Flow, Vertex>}
 */
function rimOf(flows, rim, services) {
  /** @param {Flow[]} some */
  const total = (some) => some.reduce((sum, flow) => sum + flow.connections, 0);
  const peers = [...Map.groupBy(flows.filter((flow) => !services.has(flow[rim].id)), (flow) => flow[rim].name)];
  peers.sort(([, a], [, b]) => severity(b) - severity(a) || total(b) - total(a));
  const named = peers.length > RIM_MAX ? RIM_MAX - 1 : RIM_MAX;
  const members = peers.slice(named).map(([name]) => name);
  const rest = { id: rim, name: `${members.length} more`, members, rim };
  return new Map(peers.flatMap(([name, some], index) => {
    const vertex = index < named ? { id: `${rim} ${name}`, name, rim } : rest;
    return some.map((flow) => /** @type {const} */ ([flow, vertex]));
  }));
}
