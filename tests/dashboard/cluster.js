// Made-up clusters, in the JSON of the daemon's API.

const TIME = new Date().toISOString();
const NODES = ["m1", "m2", "m3", "w1", "w2"];

export class Cluster {
  services = [];
  tasks = [];
  flows = [];
  uncounted = [];
  policies = [];
  warnings = [];
  log = [];
  counters = {};
  nodes = NODES.map((name, at) => ({
    ID: name,
    Spec: { Role: at < 3 ? "manager" : "worker", Availability: "active" },
    Description: {
      Hostname: name,
      Engine: { EngineVersion: "0.1.0" },
      Resources: { NanoCPUs: 8e9, MemoryBytes: 2 ** 34 },
    },
    Status: { State: "ready", Addr: `192.0.2.${11 + at}` },
    ManagerStatus: at < 3 ? { Leader: at === 0, Reachability: "reachable" } : undefined,
  }));
  paths = NODES.map((name) => ({
    NodeID: name,
    Name: name,
    Paths: NODES.filter((peer) => peer !== name).map((NodeID, at) => (
      { NodeID, State: "up", RoundTrip: 240 + 70 * at, MTU: 1408, Loss: { Probes: 100, Lost: 0 } })),
  }));

  service(name) {
    return this.services.find((service) => service.Spec.Name === name);
  }

  addService(stack, name, replicas = 2) {
    const ID = String(this.services.length + 1).padStart(25, "0");
    const TaskTemplate = { ContainerSpec: { Image: `${name}:1.4` } };
    const Labels = { "com.docker.stack.namespace": stack };
    this.services.push({
      ID,
      Spec: { Name: stack ? `${stack}_${name}` : name, Labels, TaskTemplate },
      ServiceStatus: { RunningTasks: replicas, DesiredTasks: replicas },
    });
    for (let Slot = 1; Slot <= replicas; Slot++) {
      const [NodeID, Status] = [NODES[Slot % NODES.length], { State: "running", Timestamp: TIME }];
      this.tasks.push({ ID: `task${Slot}`, ServiceID: ID, Slot, NodeID, Spec: TaskTemplate, Status, outdated: false });
    }
    return this.services.at(-1);
  }

  addFlow(from, to, Port, Rate, Refused = 0) {
    const peer = (Name) => ({ Name, ID: this.service(Name)?.ID, Kind: this.service(Name) ? "service" : "outside" });
    const counts = { Rate, Refused, Connections: Math.round(Rate * 600), LastSeen: TIME };
    this.flows.push({ Source: peer(from), Destination: peer(to), Protocol: "tcp", Port, ...counts });
    return this.flows.at(-1);
  }

  /** Closes a service's inbound direction. `rules` says how many services each rule selects. */
  allowFrom(Name, Mode, rules) {
    const Inbound = Object.entries(rules).map(([Rule, Selects]) => ({ Rule, Selects }));
    this.policies.push({ Name, Kind: "service", Mode, Inbound, Outbound: null, ClosedBy: [] });
  }

  /** Adds a flow that the server's rules forbid. */
  addViolation(from, to, port, connections) {
    const Audit = this.policies.find(({ Name }) => Name === to).Mode === "audit";
    this.addFlow(from, to, port, connections / 600);
    const ForbiddenBy = [{ Workload: to, Label: "mesh.allow-from", Audit, LastSeen: TIME }];
    Object.assign(this.flows.at(-1), { [Audit ? "Audited" : "Denied"]: connections, ForbiddenBy });
  }

  /** Puts a service in a rolling update that has replaced `done` tasks. */
  roll(name, done) {
    const service = this.service(name);
    service.UpdateStatus = { State: "updating" };
    for (const task of this.tasks.filter((task) => task.ServiceID === service.ID)) {
      task.outdated = task.Slot > done + 1;
      task.Status.State = task.Slot === done + 1 ? "starting" : "running";
    }
  }
}

/** Six services, with a refused, a denied and an audited flow, one lossy path and one relayed path. */
export function shop() {
  const cluster = new Cluster();
  for (const [name, replicas] of Object.entries({ web: 3, api: 5, db: 1, cache: 2, worker: 2 })) {
    cluster.addService("shop", name, replicas);
  }
  cluster.addService("ops", "backup", 1);
  cluster.addFlow("198.51.100.7", "shop_web", 80, 120);
  cluster.addFlow("shop_web", "shop_api", 8080, 85);
  cluster.addFlow("shop_api", "shop_db", 5432, 12);
  cluster.addFlow("shop_api", "shop_cache", 6379, 240);
  cluster.addFlow("shop_worker", "shop_db", 5432, 0.5);
  cluster.addFlow("shop_api", "203.0.113.9", 443, 2);
  cluster.addFlow("ops_backup", "shop_db", 5433, 0.1, 14);
  cluster.allowFrom("shop_db", "enforce", { "api:5432": 1, "worker:5432": 1, "stack=ops": 1 });
  cluster.allowFrom("shop_cache", "audit", { "api:6379": 1, "wroker:6379": 0 });
  cluster.addViolation("shop_web", "shop_db", 5432, 3);
  cluster.addViolation("shop_worker", "shop_cache", 6379, 40);
  cluster.paths[0].Paths[2].Loss.Lost = 8;
  cluster.paths[3].Paths[3].Relay = "m2";
  return cluster;
}

/** A hundred services in ten stacks, and thirty clients, of which the least busy is refused. */
export function large() {
  const cluster = new Cluster();
  const stacks = ["accounts", "billing", "catalog", "chat", "mail", "media", "orders", "search", "shipping", "shop"];
  const names = ["gateway", "api", "web", "worker", "db", "cache", "queue", "indexer", "sessions", "exporter"];
  for (const [number, stack] of stacks.entries()) {
    for (const [at, name] of names.entries()) {
      cluster.addService(stack, name);
      const caller = names[Math.floor((at - 1) / (2 + (number % 2)))];
      if (caller) cluster.addFlow(`${stack}_${caller}`, `${stack}_${name}`, 80, ((at * 7 + number) % 6) ** 3);
    }
    cluster.addFlow(`${stack}_api`, "accounts_api", 8080, 5);
  }
  for (let at = 0; at < 30; at++) cluster.addFlow(`198.51.100.${at}`, `${stacks[at % 4 * 3]}_gateway`, 443, at);
  cluster.addFlow("198.51.100.0", "accounts_gateway", 444, 0.01, 6);
  return cluster;
}
