# What the scripts of the stock machines share. A script ends at the first command that fails.
# shellcheck shell=bash
set -Eeuo pipefail
# The logs go to standard error, because the failure may lie within a command substitution.
trap '{ echo "failed: $BASH_COMMAND"; meshctl status; tail -n 20 /tmp/meshd.log; } >&2' ERR

# check NAME COMMAND…: runs one test.
check() { "${@:2}"; echo "test $1 ... ok"; }

# eventually COMMAND…: waits until the command succeeds. The last try shows its output.
eventually() {
  local end=$((SECONDS + 60))
  while ((SECONDS < end)); do
    if "$@" > /dev/null 2>&1; then return; fi
    sleep 0.5
  done
  "$@"
}

# holds EXPRESSION: fails with the numbers unless the arithmetic expression is true.
holds() { (($1)) || { echo "not true: $1"; return 1; }; }

api() { curl --silent --fail --unix-socket /run/mesh/mesh.sock "http://mesh$1"; }

# Starts the machine's own node, `host`.
start_daemon() {
  meshd --node-name host --path-dir /usr/sbin "$@" > /tmp/meshd.log 2>&1 &
  eventually api /_ping
}

# service NAME ARGUMENT…: creates a service of host programs.
service() { meshctl service create --detach --quiet --runtime process --name "$@" > /dev/null; }

# tasks SERVICE: the running tasks, as JSON objects.
tasks() {
  api /tasks | jq -c --arg id "$(api "/services/$1" | jq -r .ID)" \
    '.[] | select(.ServiceID == $id and .Status.State == "running")'
}
runs() { holds "$(tasks "$1" | wc -l) == $2"; }

# addresses SERVICE NETWORK: those of its running tasks.
addresses() {
  tasks "$1" | jq -r --arg name "$2" \
    '.NetworksAttachments[] | select(.Network.Spec.Name == $name).Addresses[] | split("/")[0]'
}

# namespaces SERVICE: the network namespaces of its tasks, which must run on `host`.
namespaces() {
  local id
  for id in $(tasks "$1" | jq -r .ID); do
    echo "/proc/$(< "/var/lib/mesh/tasks/$id/shim.pid")/ns/net"
  done
}

warns() { { meshctl status || true; } 2>&1 | grep "$1"; }
