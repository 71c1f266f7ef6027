# Functions for the commands of tests/manual.txt. The pages' commands run after this file too.

# The stock CLI watches each changed service for five seconds, and an update watches each new task
# equally long. That adds minutes, so both waits are shortened unless MESH_TESTS_ATTACHED is set.
hurried() {
    if [ -n "$MESH_TESTS_ATTACHED" ] || [[ "$*" != *' service '@(create|update|scale|rollback)' '* ]]; then
        command "$@"
        return
    fi
    local flags=()
    [ $1 = docker ] && flags+=(--detach)
    [[ $3 = create && "$*" != *-job* ]] && flags+=(--update-monitor 100ms --rollback-monitor 100ms)
    [ $3 = create ] && flags+=(--stop-grace-period 1s)
    command "${@:1:3}" "${flags[@]}" "${@:4}"
}
docker() { hurried docker "$@"; }
meshctl() { hurried meshctl "$@"; }

# push IMAGE NAME: a test image stands in for NAME in the lab's registry.
push() {
    meshctl lab exec client -- skopeo --insecure-policy copy --quiet --dest-tls-verify=false \
        "oci:$PWD/target/images/$1:latest" "docker://198.51.100.7:5000/library/$2"
}

# These functions create an object unless it exists.
network() { meshctl network inspect "$1" || meshctl network create "$1"; }
service() { meshctl service inspect "$1" || meshctl service create --name "$@"; }

remove() { meshctl service rm "$@" && meshctl wait service --for removed "$@"; }

# soon COMMAND: waits until it succeeds.
soon() { until "$@"; do sleep 0.5; done; }

# answers ADDRESS:PORT: checks that the outside client gets an answer there.
answers() { meshctl lab exec client -- curl -fsS --max-time 2 "http://$1/"; }

# yaml_of PAGE: prints the page's YAML example.
yaml_of() { sed -n '/^```yaml/,/^```$/{/^```/!p}' "$REPOSITORY/$1"; }

# Gives the stock CLI the Compose plugin that `cargo xtask test` has unpacked.
install_compose() {
    mkdir -p "$DOCKER_CONFIG" &&
        ln -sf "$REPOSITORY/target/peers/docker/package/usr/libexec/docker/cli-plugins" "$DOCKER_CONFIG"
}

# renew NODE: replaces NODE with a new machine of the same name and address, with an empty disk.
renew() {
    meshctl lab node "$1" crash && rm -r --one-file-system "/var/lib/mesh-lab/${MESH_LAB:?}/${1:?}" &&
        meshctl lab node "$1" start
}

# Creates the files that the commands of docs/secrets.md read.
PASSWORD=old NEW=new
