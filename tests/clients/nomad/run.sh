#!/bin/bash
# run.sh NOMAD-DIRECTORY MESHCTL ADDRESS:PORT: runs a job on the network `app`, beside the container
# `peer`. It needs a lab's node, and mount and PID namespaces of its own, with which Nomad ends.
set -euo pipefail
PATH=$1:$PATH
export MESH_HOST=$DOCKER_HOST

soon() {
    local deadline=$((SECONDS + 60))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || { tail -n 30 "$HOME/nomad.log" >&2; return 1; }
        sleep 0.5
    done
}
is_ready() { curl -fs http://127.0.0.1:4646/v1/nodes | grep -q '"Status":"ready"'; }
is_running() { [ -n "$(docker ps -qf name=^web-)" ]; }
is_removed() { [ "$(docker ps -a --format '{{.Names}}')" = peer ]; }
reaches() { [ "$(docker exec "$1" busybox timeout 2 wget -qO- "http://$2/hostname")" = "$3" ]; }

nomad fmt -check nomad
"$2" cni install --bin-dir "$HOME/cni" --conf-dir "$HOME/cni" app
sed "s|CNI_DIR|$HOME/cni|" nomad/agent.hcl >"$HOME/agent.hcl"

# Nomad would leave cgroups on the machine, so hide them, but only in these private namespaces.
[ $$ = 1 ]
while umount -l /sys 2>/dev/null; do :; done
mount -t sysfs sysfs /sys
nomad agent -config "$HOME/agent.hcl" -data-dir "$HOME/nomad" >"$HOME/nomad.log" 2>&1 &
soon is_ready

nomad job run -detach nomad/job.hcl
soon is_running
soon reaches peer shop shop
soon reaches "$(docker ps -qf name=^web-)" peer peer
[ "$(curl -fsS -m 5 "http://$3/hostname")" = shop ]

nomad job stop -detach shop
soon is_removed
