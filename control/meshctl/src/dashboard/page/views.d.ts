// The JSON of the views. The Rust types in ../views explain the fields.

export interface Views {
  cluster: Cluster;
  flows: Flows;
  paths: Paths;
  service: Details;
  backends: Backends;
  rules: Rules;
  log: Log;
  counters: Counters;
  release: Release | null;
  connections: Connections;
}

export interface Cluster {
  node: string;
  nodes: ClusterNode[];
  services: Service[];
  warnings: { text: string; service: string }[];
}

export interface ClusterNode {
  id: string;
  name: string;
  role: string;
  state: string;
  availability: string;
  address: string;
  version: string;
  cpus: number;
  memory: number;
}

export interface Service {
  id: string;
  name: string;
  stack: string;
  image: string;
  mode: string;
  ports: string;
  running: number;
  desired: number;
  job: { completed: number; failed: number; total: number } | null;
  update: { state: string; message: string } | null;
  canary: number | null;
}

export interface Flows {
  minutes: number;
  flows: Flow[];
  notes: string[];
}

export interface Flow {
  from: Peer;
  to: Peer;
  port: string;
  connections: number;
  refused: number;
  refusing: boolean;
  removed: boolean;
  denied: number;
  audited: number;
  forbiddenBy: { owner: string; text: string; audit: boolean; lastSeen: string }[];
  rate: number;
  lastSeen: string;
}

export interface Peer {
  id: string;
  name: string;
}

export interface Paths {
  rows: { id: string; name: string; error: string; paths: Path[] }[];
  omitted: number;
}

export interface Path {
  to: string;
  state: string;
  reason: string;
  roundTripMicros: number | null;
  lossPercent: number | null;
  mtu: number;
  relay: string;
}

export interface Details {
  labels: Record<string, string>;
  vips: string[];
  tasks: Task[];
  omitted: number;
  updated: number;
}

export interface Task {
  id: string;
  slot: number | null;
  node: string;
  image: string;
  state: string;
  since: string;
  error: string;
  retired: boolean;
  outdated: boolean;
}

export interface Backends {
  algorithm: string;
  backends: {
    name: string;
    node: string;
    addresses: string[];
    state: string;
    weight: number;
    open: number;
    rate: number;
    canary: boolean;
    ejectedBy: string[];
    outcomes: Outcomes | null;
  }[];
  omitted: number;
  notes: string[];
}

export interface Rules {
  audit: boolean;
  inbound: Rule[] | null;
  outbound: Rule[] | null;
  closedBy: string[];
  omitted: number;
}

export interface Rule {
  text: string;
  unmatched: boolean;
}

export interface Log {
  lines: { time: string; task: string; stderr: boolean; text: string }[];
  error: string;
}

export interface Counters {
  subjects: Subject[];
  omitted: number;
  missed: MissedName[];
  notes: string[];
}

export interface Subject {
  id: string;
  name: string;
  cpu: number | null;
  memory: number | null;
  readings: { name: string; text: string; symptom: string }[];
}

export interface MissedName {
  name: string;
  count: number;
  age: number;
  nearest: string;
  network: string;
  joined: boolean;
}

export interface Outcomes {
  connections: number;
  refused: number;
  reset: number;
  unanswered: number;
  silent: number;
  oneWay: number;
  serverErrors: number;
  handshakeMicros: number;
  delayMicros: number;
}

export interface Release {
  percent: number;
  automatic: boolean;
  promoted: boolean;
  verdict: string;
  reason: string;
  stable: Version;
  canary: Version;
  notes: string[];
}

export interface Version {
  image: string;
  desired: number;
  healthy: number;
  restarts: number;
  outcomes: Outcomes;
}

export interface Connections {
  opened: Connection[];
  failed: Connection[];
  lost: number;
  uncounted: Record<string, string>;
  error: string;
}

export interface Connection {
  time: string;
  node: string;
  from: string;
  to: string;
  client: string;
  server: string;
  outcome: "opened" | "refused" | "denied" | "audited";
  label: string | null;
}
