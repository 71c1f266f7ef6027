#!/bin/bash
# Freezes what a release stores, in a lab of that release. README.md describes the result.
#
# Usage, as root: freeze.sh OUTPUT.tar.zst PROGRAMS...
#
# Each PROGRAMS is a directory with meshd and meshctl, and is named after its release, such as
# `0.5`. With several, the cluster is upgraded from each to the next.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
output=$(realpath "$1")
shift
work=$(mktemp -d /tmp/frozen.XXXXXX)
lab=frozen${1##*.}
state=/var/lib/mesh-lab/$lab
image=registry.example.test/tiny:1
# shellcheck source=SCRIPTDIR/workload.sh
source "$here/workload.sh"

lab() { "$work/lab/meshctl" lab "$1" --name "$lab" "${@:2}"; }
socket() { echo "/run/mesh-lab/$lab/$1.sock"; }
on() { MESH_HOST=unix://$(socket "$1") "$work/0.$minor/meshctl" "${@:2}"; }
m1() { on m1 "$@"; }
docker_m1() { docker --host "unix://$(socket m1)" "$@"; }
call() { curl --silent --show-error --unix-socket "$(socket "$1")" "http://mesh$2" "${@:3}"; }
get() { call "$1" "$2" --fail; }
post() { call m1 "$1" --header 'Content-Type: application/json' --data-binary "$2" "${@:3}"; }
since() { ((minor >= $1)); }

refused() {
    if "$@"; then
        echo "not refused: $*" >&2
        return 1
    fi
}

eventually() {
    for _ in {1..180}; do
        "$@" >/dev/null 2>&1 && return
        sleep 0.5
    done
    "$@"
}

# Chooses the release of the daemons that start from now on. The lab calls the meshd beside its
# meshctl, so that is a script here.
choose() {
    minor=${1##*.}
    mkdir "$work/0.$minor"
    cp "$1"/{meshd,meshctl} "$work/0.$minor"

    printf '#!/bin/sh\nexec %s "$@" %s\n' "$work/0.$minor/meshd" "$(daemon_flags)" \
        >"$work/lab/meshd"
    chmod +x "$work/lab/meshd"
}

is_ready() { get m1 /nodes | jq -e 'all(.Status.State == "ready")'; }
has_level() { [[ $(get m1 /mesh/swarm/backup | od -An -j13 -N1 -tu1) -eq $1 ]]; }

# Prints one object with the answers of a node, by path. jq would round their large numbers.
answers() {
    local path separator='{'
    for path in "${@:2}"; do
        printf '%s"%s": ' "$separator" "$path"
        get "$1" "$path"
        separator=,
    done
    echo '}'
}

cluster_answers() {
    local paths
    mapfile -t paths < <(cluster_paths)
    answers "$1" "${paths[@]}"
}

# Waits until the cluster has shown the same for five seconds.
settle() {
    local before=none now
    for _ in {1..30}; do
        now=$(cluster_answers m1)
        [[ $now == "$before" ]] && return
        before=$now
        sleep 5
    done
    echo "the cluster does not come to rest" >&2
    return 1
}

# Saves the answers and the state directories of these nodes, whose daemons then stay stopped. The
# first is a manager.
save() {
    local dir=$work/out/$1 node paths
    mkdir -p "$dir"

    settle
    cluster_answers "$2" >"$dir/cluster.json"
    if since 2; then
        get "$2" /mesh/swarm/backup >"$dir/backup"
    fi

    for node in "${@:2}"; do
        mapfile -t paths < <(node_paths "$node")
        answers "$node" "${paths[@]}" >"$dir/$node.json"
    done
    for node in "${@:2}"; do
        lab node "$node" stop
    done
    for node in "${@:2}"; do
        cp -a "$state/$node" "$dir/$node"
    done
}

# Writes 16 MiB in some 500 entries, so that m1 takes a snapshot and drops the log's start. The
# entries are rejected for their version, so the store does not grow.
pad_log() {
    local entry
    get m1 /nodes/m1 | jq '.Spec | .Labels.pad = "x" * 34000' >"$work/pad.json"

    for entry in {1..600}; do
        [[ $state/m1/raft/raft.redb -nt $work/pad.json ]] && return
        post '/nodes/m1/update?version=1' "@$work/pad.json" >/dev/null

        # An entry that follows the snapshot would be saved with it.
        if ((entry > 470)); then sleep 0.7; fi
    done
    echo "m1 has taken no snapshot" >&2
    return 1
}

trap 'lab down; rm -rf "$work"' EXIT
mkdir "$work/lab"
cp "$1/meshctl" "$work/lab"
choose "$1"
lab up --managers 1 --workers 2 --no-cluster

form_cluster
for ((stage = 1; stage <= minor; stage++)); do
    "add_0_$stage"
done
add_to_each_release

for programs in "${@:2}"; do
    settle
    choose "$programs"

    lab node m1 restart
    eventually has_level "$minor"
    try_beside_old_worker
    lab node w1 restart
    settle

    "add_0_$minor"
    add_to_each_release
done
save log m1 w1

# A manager that joins after the log's start is gone has only a snapshot and what follows it.
if (($# == 1)); then
    lab node m1 start
    lab node w1 start
    eventually is_ready
    if since 2; then remove_most_services; fi
    settle
    pad_log

    m1 node promote w1
    eventually get w1 /nodes
    add_tail
    save snapshot w1
fi

# Encrypted data does not compress, so the cluster with autolock is an empty one.
if (($# == 1)) && since 2; then
    m1 swarm leave --force
    m1 swarm init --advertise-addr 192.0.2.11 --autolock >/dev/null
    mkdir "$work/out/locked"
    m1 swarm unlock-key --quiet >"$work/out/locked/unlock-key"
    save locked m1
fi

# Sockets, pipes and devices hold no data, and only root could unpack some of them.
find "$work/out" ! -type f ! -type d ! -type l -delete
chmod -R u+rwX "$work/out"
tar --create --directory "$work/out" --sort name --owner 0 --group 0 --numeric-owner . |
    zstd -19 --force --quiet -o "$output"
