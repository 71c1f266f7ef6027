# One node with the memory of a machine that has 512 MiB.
# shellcheck shell=bash

TASKS=20

# memory NAME: a figure of /proc/meminfo, in KiB.
memory() { awk -v name="$1:" '$1 == name { print $2 }' /proc/meminfo; }

# Each answer comes from the next task.
all_answer() {
  holds "$(for _ in $(seq $TASKS); do curl --silent --max-time 5 http://192.0.2.21:8080/; done |
    sort -u | wc -l) == $TASKS"
}

# shellcheck disable=SC2016 # The task's shell expands it.
runs_the_tasks() {
  meshctl network create --driver overlay app > /dev/null
  service web --replicas $TASKS --network app --publish 8080:80 --lb round-robin -- \
    bash -c 'cd $(mktemp -d); pwd > index.html; exec httpd -f'
  eventually runs web $TASKS
  eventually all_answer
  holds "$(awk '$1 == "oom_kill" { print $2 }' /proc/vmstat) == 0"
}

has_small_maps() {
  local kib
  kib=$(bpftool --json map show | jq 'map(.bytes_memlock) | add / 1024 | ceil')
  echo "the maps take $kib KiB, and $(memory MemAvailable) KiB are available"
  holds "$kib > 10 * 1024 && $kib <= 24 * 1024"
}

warns_of_few_descriptors() {
  local open=("/proc/$DAEMON/fd/"*)
  prlimit --pid "$DAEMON" --nofile=$((${#open[@]} * 106 / 100))
  eventually warns "descriptors is nearly full"
}

# Such a machine reports about 470 MiB. This one has more only for its files, which are unevictable.
holds "$(memory MemTotal) - $(memory Unevictable) <= 470 * 1024"
ip address add 192.0.2.21/24 dev eth0
ip link set eth0 up
# The daemon looks for such policies at its start, and then only once a minute.
ip xfrm policy add dst 198.51.100.0/24 dir out \
  tmpl src 192.0.2.21 dst 192.0.2.1 proto esp mode tunnel
start_daemon
DAEMON=$!
meshctl swarm init > /dev/null

check twenty_tasks_run runs_the_tasks
check the_maps_take_at_most_24_mib has_small_maps
check status_warns_of_an_ipsec_policy eventually warns "has IPsec policies"
check status_warns_of_few_descriptors warns_of_few_descriptors
