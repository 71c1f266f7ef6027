// A real cluster of two nodes in network namespaces. It needs root.

import { execFileSync } from "node:child_process";
import { setTimeout } from "node:timers/promises";
import { MESHCTL, serve } from "./harness.js";

const TIMEOUT_MS = 90_000;

/**
 * A task that answers on `PORT`, or resets each connection if it has `RESET`. It also calls each of
 * its arguments, which are `HOST:PORT@PER_SECOND`.
 */
const PROGRAM = `use IO::Socket; $SIG{PIPE} = "IGNORE";
  for (@ARGV) { next if fork; ($peer, $rate) = split "@";
    while (1) { $c = IO::Socket::INET->new(PeerAddr => $peer, Timeout => 1);
      if ($c) { syswrite $c, "hello"; sysread $c, $answer, 9; close $c }
      select undef, undef, undef, 1 / $rate } }
  $server = IO::Socket::INET->new(LocalPort => $ENV{PORT} || 80, Listen => 128);
  while (1) { $c = $server->accept or next; sysread $c, $request, 999;
    syswrite $c, "welcome" unless $ENV{RESET};
    setsockopt $c, SOL_SOCKET, SO_LINGER, pack "ii", 1, 0 if $ENV{RESET}; close $c }`;

function meshctl(line, ...more) {
  const options = { encoding: "utf8", stdio: "pipe", timeout: TIMEOUT_MS };
  return execFileSync(MESHCTL, [...line.trim().split(/\s+/), ...more], options);
}

export class Lab {
  name = process.env.MESH_DASHBOARD_LAB ?? `dash${process.pid}`;
  socket = `/run/mesh-lab/${this.name}/m1.sock`;

  constructor(deploy) {
    this.deploy = deploy;
  }

  /** Returns the dashboard. The lab lasts until this process exits, also after a failure. */
  start() {
    process.once("exit", () => meshctl(`lab down --name ${this.name}`));
    meshctl(`lab up --name ${this.name} --managers 1 --workers 1`);
    this.ctl("network create -d overlay shop");
    this.deploy(this);
    return serve(this.socket);
  }

  ctl(line, ...more) {
    return meshctl(`--host unix://${this.socket} ${line}`, ...more);
  }

  service(name, options, ...calls) {
    const stack = `--label com.docker.stack.namespace=${name.split("_")[0]}`;
    this.ctl(`service create --name ${name} ${stack} --network shop --update-monitor 100ms
      ${options} --runtime process -- perl -e`, PROGRAM, ...calls);
  }

  /** Waits until a command's output matches. */
  async until(line, pattern) {
    for (const end = Date.now() + TIMEOUT_MS; ; await setTimeout(200)) {
      const output = this.ctl(line);
      if (pattern.test(output)) return;
      if (Date.now() > end) throw new Error(`\`meshctl ${line}\` lacks ${pattern}:\n${output}`);
    }
  }
}
