// Starts a mock daemon, the real `meshctl dashboard` in front of it, and Chromium.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

export const MESHCTL = resolve(process.env.MESH_BIN_DIR ?? "../../target/debug", "meshctl");

function logFrame(text) {
  const payload = Buffer.from(`2026-01-01T12:00:00Z com.docker.swarm.task.id=task1 ${text}\n`);
  const header = Buffer.from([1, 0, 0, 0, 0, 0, 0, 0]);
  header.writeUInt32BE(payload.length, 4);
  return Buffer.concat([header, payload]);
}

/** An unknown route gets an empty body, which meshctl reports as an error. */
function answer(cluster, url) {
  const service = cluster.services.find(({ ID }) => url.pathname.includes(ID));
  const route = url.pathname.replace(/^\/v[\d.]+/, "").replace(service?.ID, "ID");
  if (route === "/services/ID/logs") return Buffer.concat(cluster.log.map(logFrame));
  const filters = JSON.parse(url.searchParams.get("filters") ?? "{}");
  const tasks = cluster.tasks.filter((task) => filters.service?.includes(task.ServiceID));
  const minutes = Math.round((Date.now() / 1000 - url.searchParams.get("since")) / 60);
  const flows = cluster.flows.map((it) => (minutes === 10 ? it : { ...it, ...it.lately }));
  const backend = { Name: "api.1", Node: "m2", Addresses: ["10.0.1.7"], State: "active" };
  const routes = {
    "/info": { Name: "m1", Swarm: { NodeID: "m1", ControlAvailable: cluster.nodes.length > 0 } },
    "/nodes": cluster.nodes,
    "/services": cluster.services,
    "/services/ID": service,
    "/tasks": filters["_up-to-date"] ? tasks.filter((task) => task.outdated) : tasks,
    "/mesh/warnings": cluster.warnings,
    "/mesh/flows": { Flows: flows, Uncounted: cluster.uncounted },
    "/mesh/counters": cluster.counters,
    "/mesh/service/ID/outcomes": { Backends: [{ EjectedBy: ["w1"] }] },
    "/mesh/policy": cluster.policies,
    "/mesh/network-paths": { Nodes: cluster.paths },
    "/mesh/service/ID/lb": { Algorithm: "maglev", Backends: [backend] },
  };
  return JSON.stringify(routes[route]);
}

/** The daemon follows changes of `cluster`, and drops every connection while `cluster.down` is set. */
export async function startDashboard(cluster) {
  const directory = mkdtempSync(join(tmpdir(), "mesh-dashboard-"));
  const socket = join(directory, "mesh.sock");
  const daemon = createServer((request, response) => {
    if (cluster.down) response.destroy();
    else if (request.url.includes("/flows/follow")) cluster.onFollow(response);
    else response.end(answer(cluster, new URL(request.url, "http://mesh")));
  });
  await once(daemon.listen(socket).unref(), "listening");
  return serve(socket, () => {
    daemon.close();
    rmSync(directory, { recursive: true, force: true });
  });
}

/** Runs `meshctl dashboard` in front of the daemon at `socket`. */
export async function serve(socket, onStop = () => {}) {
  const meshctl = spawn(MESHCTL, ["--host", `unix://${socket}`, "dashboard"]);
  const stop = () => {
    meshctl.kill();
    onStop();
  };
  let errors = "";
  meshctl.stderr.on("data", (text) => (errors += text));
  await once(meshctl, "spawn");
  for await (const url of createInterface(meshctl.stdout)) return { url, stop };
  stop();
  throw new Error(`meshctl printed no address: ${errors}`);
}

export function startBrowser() {
  const onPath = process.env.PATH.split(":").map((directory) => join(directory, "chromium")).find(existsSync);
  const executablePath = process.env.CHROMIUM ?? onPath;
  if (!executablePath) throw new Error("chromium is not on the PATH: install it, or set CHROMIUM to its path");
  // Playwright itself turns off the browser's background networking and updates.
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", "--disable-sync"] });
}
