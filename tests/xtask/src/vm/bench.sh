# New connections through IPVS as mesh sets it up, and as an operator does by hand. All paths go from
# the lab's client through its router and a balancer to a server on another host. Each line that
# begins with ROUND is a result. $ROUNDS and $SECS are set before this.
set -euo pipefail
inside() { local netns=$1; shift; nsenter --net="/run/netns/$netns" "$@"; }
# until_it_works COMMAND…
until_it_works() { for _ in $(seq 60); do "$@" && return; sleep 0.5; done; echo "never: $*"; exit 1; }

# m1 balances by eBPF, w2 by IPVS; w1 has the server.
meshctl lab up --managers 1 --workers 1 --meshd-arg=--clear-ingress
meshctl lab add-node --meshd-arg=--balancer=ipvs
eval "$(meshctl lab env m1)"
meshctl service create --quiet --name server --publish 7002:7002 --constraint node.hostname==w1 \
  --runtime process -- mesh-bench work serve --bind 0.0.0.0

# host NAME NUMBER GATEWAY: adds a host to the lab's switch.
host() {
  ip netns add "$1"
  ip -n lab-router link add "$1" type veth peer name eth0 netns "$1"
  ip -n lab-router link set "$1" master underlay up
  ip -n "$1" link set lo up
  ip -n "$1" link set eth0 up
  ip -n "$1" address add "192.0.2.$2/24" dev eth0
  ip -n "$1" route add default via "192.0.2.$3"
}
# director NAME NUMBER METHOD: with the settings and the scheduler that mesh has. Its server is at
# NUMBER + 1, and its service at NUMBER + 10.
director() {
  local service="192.0.2.$(($2 + 10))"
  host "$1" "$2" 1
  ip -n "$1" address add "$service/32" dev eth0
  inside "$1" sysctl -qw net.ipv4.vs.conntrack=0 net.ipv4.vs.sloppy_tcp=1 \
    net.ipv4.vs.conn_reuse_mode=3 net.ipv4.vs.expire_nodest_conn=1
  inside "$1" ipvsadm -A -t "$service:7002" -s mh -b mh-port,mh-fallback
  inside "$1" ipvsadm -a -t "$service:7002" -r "192.0.2.$(($2 + 1))" "$3" -w 1
}
# Direct routing: the server has the service's address too, but answers no ARP for it.
director direct 201 -g
host direct-real 202 1
inside direct-real sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
ip -n direct-real address add 192.0.2.211/32 dev lo
# NAT: answers go back through the director.
director nat 203 -m
host nat-real 204 203
inside nat sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,eth0}.send_redirects=0
for real in direct-real nat-real; do
  inside $real mesh-bench work serve --bind 0.0.0.0 > /dev/null &
done

names=("mesh, IPVS" "by hand, direct routing" "by hand, NAT" "mesh, eBPF")
addresses=(192.0.2.22 192.0.2.211 192.0.2.213 192.0.2.11)
connections() { inside lab-client mesh-bench work conn --to "$1" --secs "$2"; }
answers() { connections "$1" 0.1 | jq -e '.per_s > 0 and .errors == 0' > /dev/null; }
for address in "${addresses[@]}"; do until_it_works answers "$address"; done
# A node without IPVS would serve by eBPF.
table=$(curl -s --unix-socket /run/mesh-lab/lab/w2.sock http://w2/info | jq -er .Balancer.Command)
counted() {
  meshctl lab exec w2 -- $table --stats --exact -t 192.0.2.22:7002 |
    awk '$1 == "TCP" { connections = $3 } END { exit !connections }'
}
until_it_works counted

for round in $(seq "$ROUNDS"); do
  if ((round % 2)); then order="0 1 2 3"; else order="3 2 1 0"; fi
  for path in $order; do
    result=$(connections "${addresses[path]}" "$SECS")
    echo "ROUND ${names[path]}: $result"
  done
done
