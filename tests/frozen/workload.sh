# What freeze.sh stores in a cluster, and what it asks about it. `add_0_N` uses what came with
# release 0.N, and must keep working with later releases.
# shellcheck shell=bash disable=SC2154 # freeze.sh sets the variables.

daemon_flags() {
    if since 2; then echo -n ' --engine-labels=disk=ssd --generic-resources=gpu=2'; fi
    if since 3; then echo -n ' --api-addr=0.0.0.0:2376 --allow-privileged'; fi
    if since 5; then echo -n ' --login-addr=0.0.0.0:2374'; fi
}

cluster_paths() {
    printf '%s\n' /swarm /nodes /services /tasks
    get m1 /networks | jq -r '.[] | select(.Scope == "swarm") | "/networks/\(.Id)"' | sort

    if since 2; then printf '%s\n' /secrets /configs /swarm/unlockkey; fi
    if since 3; then printf '%s\n' /mesh/{users,join-tokens,policy}; fi
    if since 4; then
        echo /mesh/images/shared
        get m1 /mesh/users |
            jq -r '.[] | select(.Spec.Role == "deployer") | "/mesh/users/\(.ID)/confinement"'
    fi
    if since 5; then printf '%s\n' /mesh/{groups,logins,swarm/level}; fi
    if get m1 /mesh/provider >/dev/null 2>&1; then echo /mesh/provider; fi
}

node_paths() {
    echo /info

    if since 2; then printf '%s\n' /volumes /images/json /mesh/attachments; fi
    if since 3; then
        printf '%s\n' /mesh/audit /networks '/containers/json?all=1'
        get "$1" '/containers/json?all=1' |
            jq -r '.[] | select(.Labels["com.docker.swarm.task.id"] | not) |
                "/containers/\(.Id)/json"'
    fi
}

# Creates a service of host programs.
program() {
    m1 service create --detach --runtime process --name "$@" -- sleep infinity
}

# Creates a service of containers. The image has no program, so that it stays small.
container() {
    m1 service create --detach --no-resolve-image --init --name "$@" \
        --mount type=bind,src=/bin/busybox,dst=/busybox,readonly "$image" /busybox sleep 1d
}

# Runs meshctl as a user of the remote API.
remotely() {
    lab exec client -- env -i HOME="$work" "$work/0.$minor/meshctl" "$@"
}

update() { m1 service update --detach "${@:2}" "$1"; }

has_task() {
    get m1 /tasks | jq -e --argjson service "$(get m1 "/services/$1")" --arg state "$2" \
        'any(.ServiceID == $service.ID and .Status.State == $state)'
}

runs() { has_task "$1" running; }
update_is() { get m1 "/services/$1" | jq -e --arg state "$2" '.UpdateStatus.State == $state'; }
join() { on "$1" swarm join --token "$2" 192.0.2.11:2377; }

form_cluster() {
    # Before level 3, a service can lease the data path's port.
    m1 swarm init --advertise-addr 192.0.2.11 --data-path-port 30001 \
        --default-addr-pool 10.99.0.0/16 --default-addr-pool-mask-length 26 >/dev/null

    join w1 "$(m1 swarm join-token --quiet worker)"
    if since 3; then
        join w2 "$(m1 swarm join-token --quiet --ttl 1h --uses 1 worker)"
    else
        join w2 "$(m1 swarm join-token --quiet worker)"
    fi
    eventually is_ready
}

load_image() {
    local dir=$work/image layer
    mkdir -p "$dir/root/data"
    echo frozen >"$dir/root/data/greeting"
    tar -cf "$dir/layer.tar" -C "$dir/root" data

    layer=sha256:$(sha256sum "$dir/layer.tar" | cut -c-64)
    jq -n --arg layer "$layer" --arg arch "$(dpkg --print-architecture)" \
        '{architecture: $arch, os: "linux", config: {Env: ["FROM=image"], Labels: {made: "here"}},
          rootfs: {type: "layers", diff_ids: [$layer]}}' >"$dir/config.json"
    jq -n --arg image "$image" \
        '[{Config: "config.json", RepoTags: [$image], Layers: ["layer.tar"]}]' >"$dir/manifest.json"

    tar -c -C "$dir" manifest.json config.json layer.tar | on "$1" image load
}

add_0_1() {
    m1 swarm update --task-history-limit 2 --reschedule-after 10m --cert-expiry 1000h \
        --key-rotation 6h
    m1 node update --label-add zone=a m1
    m1 node update --label-add zone=b w1

    m1 network create --driver overlay --attachable --label tier=front app
    m1 network create --driver overlay --internal --subnet 10.50.0.0/24 --gateway 10.50.0.254 \
        --ip-range 10.50.0.128/25 --opt encrypted=false \
        --opt com.docker.network.driver.mtu=1300 back
    m1 network create --driver overlay gone
    refused m1 network create --driver overlay --subnet 10.50.0.0/25 overlapping

    program everywhere --mode global --network app --endpoint-mode dnsrr
    eventually runs everywhere
    lab node w2 crash
    m1 node rm --force w2

    # Later leases fill the gaps that these removals leave.
    program gone --replicas 0 --network app --publish 81
    program web --replicas 2 --network name=app,alias=www --network back --publish 8080:80 \
        --publish 443 --publish 53/udp --publish 54/udp --env A=1 --label team=shop \
        --container-label kind=web --hostname web --workdir /tmp --stop-signal SIGINT \
        --stop-grace-period 3s --dns 198.51.100.7 --dns-search example.test --dns-option ndots:2 \
        --restart-condition on-failure --restart-delay 2s --restart-max-attempts 4 \
        --restart-window 1m --constraint 'node.labels.zone!=c' --replicas-max-per-node 2 \
        --placement-pref spread=node.labels.zone --limit-cpu 0.5 --limit-memory 64m \
        --limit-pids 50 --reserve-cpu 0.1 --reserve-memory 8m --update-parallelism 2 \
        --update-delay 1s --update-monitor 1s --update-order start-first \
        --update-failure-action continue --update-max-failure-ratio 0.5 --rollback-parallelism 3 \
        --rollback-delay 2s --rollback-monitor 3s --rollback-failure-action continue \
        --rollback-max-failure-ratio 0.25 --rollback-order start-first
    m1 service rm gone
    m1 network rm gone
    refused m1 network rm app
    refused program clash --publish 8080:80

    program waiting --network back --publish 82 --constraint node.labels.zone==c
    program undone --replicas 0 --network app --publish 83
    update undone --publish-add 84 --env-add B=2
    m1 service rollback --detach undone

    program failing --update-failure-action rollback --restart-condition none \
        --update-monitor 5s --rollback-monitor 1s
    eventually runs failing
    update failing --workdir /missing
    eventually update_is failing rollback_completed

    m1 swarm join-token --quiet --rotate worker >/dev/null
    m1 network rotate-keys app
    m1 swarm rotate-gossip-key
    m1 swarm ca --rotate >/dev/null
}

add_0_2() {
    load_image m1
    load_image w1

    echo -n sesame | m1 secret create --label owner=shop word -
    echo -n gone | m1 secret create gone -
    m1 secret rm gone
    m1 secret create --driver vault fetched
    echo -n 'name={{.Service.Name}}' | m1 config create --template-driver golang site -
    post "/configs/site/update?version=$(get m1 /configs/site | jq .Version.Index)" \
        "$(get m1 /configs/site | jq '.Spec | .Labels.edited = "yes"')" --fail

    m1 network create --driver overlay --subnet 10.51.0.0/24 --aux-address printer=10.51.0.2 aux
    m1 volume create --label keep=yes --opt type=tmpfs --opt device=tmpfs --opt o=size=1m scratch

    container db --network aux --constraint node.hostname==m1 --user 0:0 --group 7 --tty \
        --secret source=word,target=key,uid=5,gid=6,mode=0440 --config source=site,target=/site \
        --mount type=volume,src=rows,dst=/data,volume-label=of=db --mount dst=/anonymous \
        --mount type=tmpfs,dst=/tmp,tmpfs-size=1m --read-only --cap-add NET_ADMIN \
        --cap-drop MKNOD --oom-score-adj 100 --security-opt no-new-privileges \
        --host printer:10.51.0.2 --sysctl net.core.somaxconn=99 --ulimit nofile=100:200 \
        --health-cmd true --health-interval 1h --health-retries 2 \
        --health-start-period 2h --health-timeout 4s --health-start-interval 1s \
        --mount type=bind,src=/bin/busybox,dst=/bin/sh,readonly \
        --log-driver json-file --log-opt max-size=1m --generic-resource gpu=1 \
        --hostname 'db{{.Task.Slot}}.shop.test' --publish mode=host,published=5432,target=5432
    container weighted --network app --publish 85 --lb weighted --lb-weight 3 \
        --mount type=volume,src=cache,dst=/data --constraint node.hostname==w1 \
        --label mesh.progress-deadline=5m
    eventually runs weighted

    m1 service create --detach --runtime process --name once --mode replicated-job \
        --replicas 2 --max-concurrent 1 -- true
    m1 service create --detach --runtime process --name yearly --mode global-job \
        --label 'mesh.schedule=* * * * *' -- true
    eventually has_task yearly complete
    update yearly --label-add 'mesh.schedule=0 3 1 1 *'

    attach kept
    attach gone
    post /mesh/attachments/detach "$(attachment_key gone)" --fail
}

attachment_key() { jq -n --arg name "$1" '{Network: "app", Container: $name, Interface: "eth0"}'; }

# Attaches a namespace, as the CNI plugin does.
attach() {
    local pid
    pid=$(lab exec m1 -- sh -c 'unshare --net sleep 1d >/dev/null 2>&1 & echo $!')
    sleep 1

    post /mesh/attachments "$(attachment_key "$1" | jq --arg netns "/proc/$pid/ns/net" \
        '{Key: ., Netns: $netns, Name: .Container, Aliases: ["pod"]}')" --fail-with-body
}

add_0_3() {
    m1 swarm update --publish-ipv6 --snapshot-interval 5000
    m1 swarm join-token --quiet --ttl 1h manager >/dev/null
    m1 swarm join-token --revoke "$(get m1 /mesh/join-tokens | jq -r '.[0].ID')"
    m1 swarm join-token --quiet --ttl 1s worker >/dev/null
    m1 swarm join-token --quiet --ttl 720h --uses 3 worker >/dev/null

    m1 network create --driver overlay --attachable --ipv6 --label mesh.policy=deny six
    program guarded --network six --publish 127.0.0.1:8081:80 --publish 9000:9000/sctp \
        --allow-from 'web:80,198.51.100.0/24' --allow-to none --policy audit \
        --lb least-connections --lb-affinity client-ip --lb-affinity-timeout 5m \
        --lb-prefer label:zone --drain-timeout 2s --label mesh.rebalance=auto
    program scaled --autoscale min=1,max=3,cpu=60% --reserve-cpu 0.1 --replicas 1

    m1 node update --availability pause w1
    program lopsided --replicas 2 --update-monitor 1s
    settle
    m1 node update --availability active w1
    m1 service rebalance --detach lopsided

    container trusted --privileged --label mesh.api=read --constraint node.hostname==m1

    m1 user create ann --role deployer --allow network=app --allow cap=NET_ADMIN \
        --allow bind-ro=/srv --allow host-programs --output "$work/ann"
    m1 user create bob --role admin --output "$work/bob"
    m1 user update bob --role viewer
    m1 user issue bob --output "$work/bob2"
    m1 user create gone --role viewer --output "$work/gone"
    m1 user rm gone
    remotely user import shop "$work/ann"
    remotely --context shop network create --driver overlay \
        --label com.docker.stack.namespace=shop shop_net
    remotely --context shop service create --detach --name shop_cart --replicas 0 \
        --label com.docker.stack.namespace=shop --network name=app,alias=cart \
        --network name=shop_net,alias=cart.example.test --runtime process -- sleep infinity

    local run=(--init --volume /bin/busybox:/busybox:ro)
    m1 network create --driver bridge --ipv6 --label tier=local front
    docker_m1 run --detach "${run[@]}" --name site --network front --network-alias home \
        --publish 8090:80 --publish 127.0.0.1:8091:81/udp --restart unless-stopped --env C=3 \
        --label team=site --memory 32m --volume pages:/data "$image" /busybox sleep 1d
    docker_m1 network connect six site
    refused docker_m1 run "${run[@]}" --name ended "$image" /busybox sh -c 'echo bye; exit 3'
    docker_m1 create "${run[@]}" --name unstarted "$image" /busybox true
}

add_0_4() {
    m1 swarm update --address-pool 192.0.2.100-192.0.2.110
    m1 node update --label-add mesh.dns-address=198.51.100.53 m1
    m1 user confine ann --limit-tasks 5 --limit-cpu 2 --limit-memory 1g \
        --constraint-add node.labels.zone==b --allow-to none
    m1 image tag "$image" gone:1
    m1 image share gone:1
    m1 image unshare gone:1
    m1 image share "$image"

    m1 network create --driver overlay --subnet 10.52.0.0/24 --opt multicast lan
    program former --replicas 0 --publish 8084:80 --address 192.0.2.102
    m1 service rm former
    program floating --network lan --publish 8082:80 --address 192.0.2.100 --lb-eject \
        --label mesh.vip=10.52.0.99 --label mesh.dns-name=www --label mesh.routes=192.168.50.0/24

    program trial --network app
    eventually runs trial
    update trial --env-add V=2 --canary 20%

    program aborted --network app --rollback-monitor 1s
    eventually runs aborted
    update aborted --env-add V=2 --canary 10%
    update aborted --label-add mesh.allow-from=web
    m1 service rollback --detach aborted

    program promoted --network app --update-monitor 1s
    eventually runs promoted
    update promoted --env-add V=2 --canary 50%
    settle
    m1 service promote --detach promoted

    m1 network create --driver macvlan --subnet 203.0.113.0/24 --opt parent=eth0 wire
}

add_0_5() {
    m1 swarm update --address-pool 192.0.2.100-192.0.2.110,routed:198.18.0.0/30
    m1 node update --label-add mesh.bgp=false --label-add mesh.metered=true w1
    m1 user create bakers --role deployer --stack bakery --group /bakery
    log_in

    program outgoing --network app --label mesh.egress=192.0.2.101 \
        --label mesh.egress-to=198.51.100.0/24 --label mesh.bandwidth=out=20mbit,in=50mbit
    program routed --replicas 0 --publish 8083:80 --address 198.18.0.1

    m1 node update --availability pause w1
    container staying --label mesh.volumes=stay --mount type=volume,src=moved,dst=/data
    eventually runs staying
    m1 node update --availability active w1
    m1 volume move moved w1
}

log_in() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=provider \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE \
        -keyout "$work/provider.key" -out "$work/provider.pem"
    lab exec m1 -- setsid --fork node "$here/provider.mjs" "$work" >/dev/null 2>&1
    eventually test -s "$work/token"

    echo -n hush | m1 user provider set --issuer https://127.0.0.1:9443 --client-id mesh \
        --ca "$work/provider.pem" --client-secret-file /dev/stdin
    m1 swarm ca >"$work/cluster.pem"
    remotely user login --addr 192.0.2.11 --ca "$work/cluster.pem" --token-file "$work/token" \
        --invitation "$(m1 user provider inspect --format '{{.Invitation}}')" bakery
}

# Adds a service with the labels that the release does not know yet, which must stay without
# effect. Those of earlier releases are updated and rolled back, which must not change that.
add_to_each_release() {
    local labels=() earlier

    if ! since 3; then
        labels+=(mesh.allow-from=none mesh.publish-on=eth9 mesh.api=read mesh.lb-affinity=wrong)
        labels+=(mesh.rebalance=auto)
        m1 network create --driver overlay --label mesh.policy=deny "early$minor"
    fi
    if ! since 4; then
        labels+=("mesh.address=192.0.2.10$((minor + 4))" "mesh.dns-name=early$minor")
        labels+=("mesh.vip=10.50.0.20$minor" "mesh.routes=192.168.6$minor.0/24")
        labels+=(mesh.lb-eject=true)
    fi
    if ! since 5; then
        labels+=(mesh.bandwidth=out=1mbit mesh.egress=192.0.2.11 mesh.egress-to=198.51.100.0/24)
        labels+=(mesh.volumes=stay)
    fi
    labels+=(mesh.unknown=1)

    for earlier in $(m1 service ls --quiet --filter "name=early$((minor - 1))"); do
        update "$earlier" --label-add "seen=$minor"
        m1 service rollback --detach "$earlier"
    done

    program "early$minor" --network back --publish 86 --hostname "early$minor.shop.test" \
        "${labels[@]/#/--label=}"

    if ! since 3; then
        program "unscaled$minor" --replicas 0 --label mesh.autoscale=min=2,max=3,cpu=60%

        # A node that returns must start no rebalancing.
        m1 node update --availability pause w1
        m1 node update --availability active w1
    fi

    if ((minor == 3)); then
        program no-canary --label mesh.canary=10 --update-monitor 1s
        eventually runs no-canary
        update no-canary --env-add V=2
    fi
}

# The managers reject these features until every node has them.
try_beside_old_worker() {
    case $minor in
    3) refused program too-soon --network app --allow-from none ;;
    4) refused program too-soon --network app --label mesh.routes=192.168.70.0/24 ;;
    5) refused program too-soon --label mesh.bandwidth=out=1mbit ;;
    esac
}

add_tail() {
    program late --network app --publish 87
    refused program clash --publish 8080:80
    update undone --publish-add 88
    m1 service rm waiting
}

# A backup has the same encoding as a snapshot, and compresses, so the snapshot may be small.
remove_most_services() {
    get m1 /services | jq -r '.[].Spec.Name' | grep -vxE 'web|undone|waiting|early.' |
        while read -r name; do m1 service rm "$name"; done
}
