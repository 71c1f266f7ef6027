# Tests the daemon and its containers under systemd. Each line that begins with `test` is a result.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root

# The exit status follows Rust's test programs: 101 if a test failed.
failed=0
# check NAME COMMAND…: whether the command succeeds within 200 tries. After a failure, the remaining
# checks are skipped.
check() {
  name=$1; shift
  [ $failed = 0 ] || return
  # Under emulation, the verifier alone delays the start of a daemon by over a minute.
  for _ in $(seq 200); do
    if "$@" > /run/output 2>&1; then echo "test $name ... ok"; return; fi
    sleep 1
  done
  failed=101
  echo "test $name ... FAILED"; cat /run/output
}
# Under emulation the first task may time out, while the data plane still loads its programs.
box_task() { meshctl service ps --quiet --no-trunc --filter desired-state=running box; }
in_box() { meshctl task exec box.1 "$@"; }
has_ipc_lock() { in_box sh -c 'test $(( 0x$(grep CapPrm /proc/self/status | cut -f2) >> 14 & 1 )) = 1'; }
runs_32_bits() { in_box /home/program-32; test $? = 7; }
is_held() { in_box sh -c 'grep mesh-default /proc/1/attr/current && ! grep unconfined /proc/[0-9]*/attr/current'; }
drop_profile() { printf mesh-default > /sys/kernel/security/apparmor/.remove; }
# opens FAMILY ERRNO: whether a socket of a 32-bit program gets this result. AppArmor's is 13.
opens() { in_box "/home/socket-$1"; test $? = "$2"; }
has_only_usual_sockets() { opens unix 0 && opens inet 0 && opens alg 13 && opens vsock 13; }
load_older_profile() {
  echo 'profile mesh-default flags=(attach_disconnected) { capability, file, network, signal, ptrace, }' |
    apparmor_parser --skip-cache --replace && { in_box /home/socket-alg; test $? != 13; }
}
names_the_parser() { meshctl service ps --no-trunc unheld | grep 'install the package apparmor'; }
cannot_mount() { in_box test -d /dev/shm && ! in_box mount -t tmpfs none /dev/shm; }
# refused SERVICE COMMAND…: whether the kernel denies the command in the service's container.
refused() { ! meshctl task exec "$@" > /run/refused 2>&1 && grep 'Operation not permitted' /run/refused; }
makes_disk() { meshctl task exec "$1" sh -c 'test -b /dev/disk || busybox mknod /dev/disk b 7 0'; }
is_counted() {
  leaf=/sys/fs/cgroup/mesh/$(box_task)/task
  ls $leaf/io.stat $leaf/memory.current
}
only_mesh_has_a_low_oom_score() {
  for pid in $(systemctl show --value -p MainPID meshd) $(grep -h . /var/lib/mesh/tasks/*/shim.pid); do
    grep -qx -- -500 "/proc/$pid/oom_score_adj" || return
  done
  test "$(in_box cat /proc/1/oom_score_adj /proc/self/oom_score_adj | xargs)" = "0 0" &&
    ! in_box sh -c 'echo -1 > /proc/self/oom_score_adj'
}
restarts() { systemctl restart meshd; }
same_mounts() { test "$(readlink /proc/1/ns/mnt)" = "$(readlink /proc/$(systemctl show --value -p MainPID meshd)/ns/mnt)"; }
# journal PRIORITY: the lines of `logger.1` that the journal has, by every field that docs/logging.md names.
journal() {
  id=$(meshctl service ps --quiet --no-trunc logger)
  # A container's host name is its short id.
  short=$(meshctl task exec logger.1 busybox hostname)
  full=$(journalctl --field CONTAINER_ID_FULL | grep -xE "$short.{52}")
  journalctl --output cat PRIORITY=$1 CONTAINER_NAME=logger.1.$id IMAGE_NAME=busybox \
    CONTAINER_ID_FULL=$full CONTAINER_ID=$short CONTAINER_TAG=word SYSLOG_IDENTIFIER=word \
    WORD=hello COM_DOCKER_SWARM_SERVICE_NAME=logger
}
is_in_the_journal() { test "$(journal 6) $(journal 3)" = "good bad"; }
is_stored() { test "$(meshctl task logs --raw logger.1 2>&1 | sort | xargs)" = "bad good"; }
nothing_is_left() { ! grep -q /var/lib/mesh/tasks /proc/self/mountinfo && test -z "$(ls /var/lib/mesh/tasks)"; }

finish() {
  if [ $failed != 0 ]; then journalctl --no-pager -u meshd -u mesh-shutdown | tail -n 60; fi
  echo "VM-RESULT systemd $failed"
  poweroff -f
  exit
}

# The machine is powering off, and its network would go down next.
if [ "${1-}" = poweroff ]; then
  stopped=$(cat /run/slow/log)
  check systemd::stops_a_container_before_the_network test "$(echo $stopped)" = "started stopped"
  check systemd::drains_by_the_daemon sh -c 'journalctl -u mesh-shutdown | grep " 0 of them without"'
  # This machine has no disk to boot from again, so a new daemon stands in for the boot.
  meshd > /run/meshd.log 2>&1 &
  check systemd::starts_it_again_after_the_boot sh -c 'test $(grep -c started /run/slow/log) = 2'
  if [ $failed != 0 ]; then cat /run/meshd.log; meshctl service ps --no-trunc slow; fi
  finish
fi

while read -r module; do insmod "/modules/$module" 2>/dev/null; done < /modules/order
ip link set lo up
ip link add uplink type veth peer name other
ip address add 192.0.2.1/24 dev uplink
ip link set uplink up
ip link set other up
echo "VM-KERNEL $(cat /proc/sys/kernel/osrelease)"

check systemd::has_a_network_unit systemctl start uplink
check systemd::starts_the_daemon systemctl start meshd
check systemd::mounts_are_those_of_the_machine same_mounts
check systemd::makes_a_cluster meshctl swarm init --advertise-addr 192.0.2.1
check systemd::answers_at_dockers_socket meshctl --host unix:///run/docker.sock node ls
check systemd::gives_it_back sh -c 'systemctl stop mesh-docker-socket && ! test -L /run/docker.sock'
check systemd::has_an_image meshctl image load --input /busybox.tar
check systemd::starts_a_container meshctl service create --detach --name box --no-resolve-image \
  --init --cap-add IPC_LOCK --cap-add SYS_ADMIN \
  --mount type=bind,source=/home/user,target=/home busybox sleep 1d
check systemd::runs_the_container in_box true
if [ $failed != 0 ]; then meshctl service ps --no-trunc box; fi
check systemd::shows_a_directory_of_home in_box ls /home/program-32
check systemd::counts_its_disk_traffic_and_memory is_counted
check systemd::protects_only_mesh_from_the_oom_killer only_mesh_has_a_low_oom_score
check systemd::gives_a_capability has_ipc_lock
check systemd::runs_programs_of_32_bits runs_32_bits
check systemd::holds_it_by_apparmor is_held
check systemd::lets_it_mount_nothing cannot_mount
check systemd::denies_it_families_of_sockets has_only_usual_sockets
check systemd::drops_the_profile drop_profile
check systemd::loads_it_again_for_exec in_box grep mesh-default /proc/self/attr/current
check systemd::has_a_disk losetup /dev/loop0 /disk
check systemd::reads_the_disk grep -m 1 words /dev/loop0
check systemd::starts_one_with_defaults meshctl service create --detach --name plain \
  --no-resolve-image busybox sleep 1d
check systemd::starts_one_without_seccomp meshctl service create --detach --name open \
  --no-resolve-image --security-opt seccomp=unconfined busybox sleep 1d
check systemd::refuses_a_system_call refused plain.1 busybox unshare -U true
check systemd::allows_it_without_seccomp meshctl task exec open.1 busybox unshare -U true
check systemd::starts_one_without_apparmor meshctl service create --detach --name free \
  --no-resolve-image --cap-add SYS_ADMIN --security-opt apparmor=unconfined busybox sleep 1d
check systemd::lets_that_one_mount meshctl task exec free.1 mount -t tmpfs none /dev/shm
# Docker's default capabilities have MKNOD; the last one has SYS_ADMIN too, and no other guard.
for task in plain.1 free.1; do
  check "systemd::makes_a_disk_in_$task" makes_disk $task
  check "systemd::opens_no_disk_in_$task" refused $task cat /dev/disk
done
check systemd::removes_them meshctl service rm plain open free
check systemd::starts_a_task_that_logs meshctl service create --detach --name logger --no-resolve-image \
  --log-driver journald --log-opt tag=word --log-opt env=WORD --env WORD=hello \
  --log-opt labels=com.docker.swarm.service.name busybox sh -c 'echo good; echo bad >&2; sleep 1d'
check systemd::has_its_lines_in_the_journal is_in_the_journal
check systemd::stores_the_lines_too is_stored
if [ $failed != 0 ]; then journalctl --output verbose CONTAINER_TAG=word; fi
check systemd::removes_it meshctl service rm logger
before=$(meshctl service ps --quiet box)
pid=/var/lib/mesh/tasks/$(box_task)/pid
process=$(cat $pid)
check systemd::has_an_older_profile load_older_profile
parser=$(command -v apparmor_parser)
mv "$parser" /run/parser
check systemd::restarts_the_daemon restarts
check systemd::runs_exec_without_the_parser in_box true
check systemd::asks_for_a_profile_without_the_parser meshctl service create --detach --name unheld \
  --no-resolve-image busybox sleep 1d
check systemd::refuses_that_container names_the_parser
check systemd::waives_the_profile meshctl service update --detach --security-opt apparmor=unconfined unheld
check systemd::runs_it_unconfined meshctl task exec unheld.1 grep unconfined /proc/1/attr/current
check systemd::removes_the_unconfined_one meshctl service rm unheld
mv /run/parser "$parser"
check systemd::stops_both_units systemctl stop mesh-shutdown meshd
check systemd::starts_them_again systemctl start meshd
check systemd::runs_exec_after_a_restart in_box ls /home/program-32
check systemd::replaces_the_older_profile has_only_usual_sockets
check systemd::keeps_the_container test "$before" = "$(meshctl service ps --quiet box)"
check systemd::keeps_its_process test "$process" = "$(cat $pid)"
check systemd::removes_the_container meshctl service rm box
check systemd::leaves_nothing nothing_is_left
# It needs longer to stop than systemd gives a unit here, and no restart policy brings it back.
mkdir /run/slow
check systemd::starts_one_that_stops_slowly meshctl service create --detach --name slow \
  --no-resolve-image --restart-condition none --stop-signal USR1 --stop-grace-period 2m \
  --mount type=bind,source=/run/slow,target=/out busybox sh -c \
  'trap "sleep 6; echo stopped >> /out/log; exit" USR1; echo started >> /out/log; sleep 1d & wait'
check systemd::runs_that_one grep started /run/slow/log
[ $failed = 0 ] || finish
systemctl poweroff
