# shellcheck shell=sh
# A gateway's task. It builds a site behind itself, and becomes the server of that site.
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
# No two tasks may have the same address, so each reuses the last number of its overlay address.
OWN=$(ip -o -4 address show eth0 | sed -E "s|.*\.([0-9]+)/.*|\1|")
export OWN
exec 3</proc/self/ns/net
# shellcheck disable=SC2016 # The inner shell expands these.
exec unshare --net sh -ec '
nsenter --net=/proc/self/fd/3 ip -batch - <<END
link add site type veth peer name site netns $$
address add 192.168.50.$OWN/24 dev site
address add fd00:50::$OWN/64 dev site nodad
link set site up
END
ip -batch - <<END
address add 192.168.50.1/24 dev site
address add fd00:50::1/64 dev site nodad
link set site up
route add default via 192.168.50.$OWN
route add ::/0 via fd00:50::$OWN
END
exec meshctl whoami --tcp 7 --udp 7'
