# A cluster over NICs, which the switch outside the machine joins:
#
#   m1, in a lab: 2 × e1000e ─┬─ virtio-net: the lab's router ── its client
#   host: 2 × virtio-net ─────┘
#
# Loading the programs takes most of the time, so the links change below running nodes.
# shellcheck shell=bash

declare -A NUMBER=([m1]=11 [host]=21) PORT=([m1]=8011 [host]=8021)
ECHO_BYTES=1000000
CALLERS=36

# on MACHINE COMMAND…
on() { if [ "$1" = host ]; then "${@:2}"; else nsenter "--net=/run/netns/lab-$1" "${@:2}"; fi; }

# plug DRIVER MACHINE NAME: gives the machine a NIC that is still unused.
plug() {
  local nics=("/sys/bus/"*"/drivers/$1/"*/net/eth*)
  ip link set "${nics[0]##*/}" name "$3"
  if [ "$2" != host ]; then ip link set "$3" netns "lab-$2"; fi
}

# stack MACHINE LAYER…: rebuilds the links above the machine's NICs, and names the top one `uplink`.
stack() {
  local layer
  on "$1" ip link delete vlan 2> /dev/null || true
  on "$1" ip link delete bond 2> /dev/null || true
  on "$1" ip address flush nic0 scope global
  on "$1" ip link set nic0 nomaster up
  uplink=nic0
  for layer in "${@:2}"; do
    case $1/$layer in
      */vlan) on "$1" ip link add vlan up link "$uplink" type vlan id 7 ;;
      router/bond) continue ;;
      */bond)
        on "$1" ip link add bond up type bond mode balance-xor xmit_hash_policy layer3+4
        on "$1" ip -batch - <<< "link set nic0 down
          link set nic0 master bond
          link set nic1 master bond"
        ;;
    esac
    uplink=$layer
  done
}

# connect LAYER…: moves the nodes' addresses to such links.
connect() {
  local node
  stack router "$@"
  on router ip link set "$uplink" master underlay
  for node in m1 host; do
    stack $node "$@"
    on $node ip -batch - <<< "address add 192.0.2.${NUMBER[$node]}/24 dev $uplink
      address add 2001:db8:1::${NUMBER[$node]}/64 dev $uplink nodad
      route replace default via 192.0.2.1
      route replace default via 2001:db8:1::1"
  done
}

# echoes NAMESPACE ADDRESS PORT NODE BYTES: whether the task on that node returns as many bytes.
# shellcheck disable=SC2016 # The inner shell expands these.
echoes() {
  head -c "$5" /tmp/noise > /tmp/sent
  nsenter "--net=$1" timeout $((2 + $5 / 30000)) bash -ec 'exec 3<> "/dev/tcp/$0/$1"
    read -r -u 3 who
    [[ $who == *\"node\":\"$2\"* ]]
    cat /tmp/sent >&3 &
    head -c "$3" <&3 | cmp - /tmp/sent' "${@:2}" || { echo "no echo: $*"; return 1; }
}

# each_path COMMAND…: calls it with the first four arguments of `echoes` for each path.
each_path() {
  local address node backend
  for address in "${REMOTE[@]}"; do "$@" "$LOCAL" "$address" 7 m1; done
  for node in m1 host; do
    for address in "192.0.2.${NUMBER[$node]}" "2001:db8:1::${NUMBER[$node]}"; do
      for backend in m1 host; do
        "$@" /run/netns/lab-client "$address" "${PORT[$backend]}" $backend
      done
    done
  done
}
small_echo() { eventually echoes "$@" 1; }
large_echo() { echoes "$@" $ECHO_BYTES; }

# both_paths FILTER: whether it is true of what each node reports about the other.
both_paths() {
  api /mesh/network-paths |
    jq "[.Nodes[].Paths[]] | select(map(select($1)) | length != 2) | halt_error"
}

# counter NAMESPACE PROTOCOL NAME: one of the stack's counters.
counter() {
  nsenter "--net=$1" cat /proc/net/snmp | awk -v row="$2:" -v name="$3" \
    '$1 == row { if (at) print $at; else for (i = 2; i <= NF; i++) if ($i == name) at = i }'
}

sent_bytes() { on "$1" ip -json -stats link show "$2" | jq '.[0].stats64.tx.bytes'; }

# carries_echoes LAYER…
carries_echoes() {
  local before namespace
  connect "$@"
  each_path small_echo
  eventually both_paths '.State == "up" and .BPFPath == "on"'
  before=$(sent_bytes m1 nic0)+$(sent_bytes m1 nic1)
  each_path large_echo
  # Ten of the twelve paths cross m1.
  holds "$(sent_bytes m1 nic0) + $(sent_bytes m1 nic1) - ($before) > 10 * $ECHO_BYTES"
  both_paths '.BPFReceivedPackets > 0 and .ReplayDrops == 0 and .AuthDrops == 0'
  # TCP would repair the damage of a wrong offload, and so hide it.
  for namespace in "$LOCAL" /run/netns/lab-client; do
    holds "$(counter "$namespace" Tcp InCsumErrors) == 0"
  done
}

# The interrupts of each receive queue of the host's first NIC.
receive_queues() {
  awk -v name="$(basename "$(readlink /sys/class/net/nic0/device)")-input" \
    'index($NF, name) == 1 { print $2 + $3 + $4 + $5 }' /proc/interrupts
}

uses_all_it_has() {
  holds "$(sent_bytes m1 nic1) > $ECHO_BYTES && $(sent_bytes host nic1) > $ECHO_BYTES"
  holds "$(receive_queues | grep -cv '^0$') == 4 && $(nproc) == 4"
}

uses_all_ports() {
  api /mesh/network-paths |
    jq '[.SourcePorts[][][] | select(.InUse)] | select(length != 8) | halt_error'
}

# The switch hashes the four source ports with a random key, so a few share a queue.
encrypted_flows_spread() {
  local before
  eventually uses_all_ports
  before=$(receive_queues)
  for _ in {1..24}; do echoes "$LOCAL" "${REMOTE[0]}" 7 m1 300000; done
  paste <(echo "$before") <(receive_queues) |
    awk '{ print "interrupts:", all[NR] = $2 - $1; sum += $2 - $1 }
      END { for (queue in all) if (all[queue] > 0.9 * sum) exit 1 }'
  both_paths '.ReplayDrops == 0'
}

# neighbours COLUMN: a number about the table of all namespaces, one line for each CPU.
neighbours() { awk -v at="$1" 'NR > 1 { print "0x" $at }' /proc/net/stat/arp_cache; }

has_received() { holds "$(counter "$1" Udp NoPorts) == $CALLERS"; }

# Together they need more entries than the 1,024 that Linux allows by default.
# shellcheck disable=SC2016 # The inner shell expands these.
tasks_call_one_another() {
  local all namespace
  service caller --replicas $CALLERS --network clear --constraint node.hostname==host -- sleep 1d
  eventually runs caller $CALLERS
  mapfile -t all < <(addresses caller clear | grep -v :)
  for namespace in $(namespaces caller); do
    nsenter "--net=$namespace" bash -ec 'for to; do echo > "/dev/udp/$to/9"; done' - "${all[@]}"
  done
  for namespace in $(namespaces caller); do eventually has_received "$namespace"; done
  holds "$(neighbours 1 | head -n 1) >= $CALLERS * ($CALLERS - 1)"
  # The last column counts how often the table was full.
  holds "$(neighbours 13 | tr '\n' +) 0 == 0"
}

warns_of_a_full_table() {
  sysctl -qw net.ipv4.neigh.default.gc_thresh3=1024
  eventually warns "neighbour table is nearly full"
}

holds "$(sysctl -n net.ipv4.neigh.default.gc_thresh3) == 1024"
head -c $ECHO_BYTES /dev/urandom > /tmp/noise
meshctl lab up --managers 1 --workers 0 --no-cluster > /dev/null
on m1 ip link delete eth0
on m1 ip link delete eth1
plug virtio_net router nic0
for nic in nic0 nic1; do plug e1000e m1 $nic; done
for nic in nic0 nic1; do plug virtio_net host $nic; done
connect
start_daemon --pin-dir /sys/fs/bpf/host --cgroup-parent /sys/fs/cgroup/host
meshctl swarm init --advertise-addr 192.0.2.21 > /dev/null
eventually on m1 ping -c 1 -W 1 192.0.2.21
meshctl --host unix:///run/mesh-lab/lab/m1.sock swarm join \
  --token "$(meshctl swarm join-token --quiet worker)" 192.0.2.21:2377
meshctl network create --driver overlay --ipv6 encrypted > /dev/null
meshctl network create --driver overlay --ipv6 --opt encrypted=false clear > /dev/null
for node in m1 host; do
  service "on-$node" --network encrypted --network clear --publish "${PORT[$node]}:7" \
    --constraint "node.hostname==$node" -- meshctl whoami --tcp 7
  eventually runs "on-$node" 1
done
LOCAL=$(namespaces on-host)
mapfile -t REMOTE < <(addresses on-m1 encrypted; addresses on-m1 clear)
holds "${#REMOTE[@]} == 4"

check echoes_pass_bare_nics carries_echoes
check encrypted_flows_spread_over_receive_queues encrypted_flows_spread
check echoes_pass_a_vlan carries_echoes vlan
check echoes_pass_a_bond carries_echoes bond
check echoes_pass_a_vlan_on_a_bond carries_echoes bond vlan
check all_queues_and_bond_members_were_used uses_all_it_has
check tasks_outgrow_the_default_neighbour_table tasks_call_one_another
check status_warns_of_a_full_neighbour_table warns_of_a_full_table
