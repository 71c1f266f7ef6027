# A busybox script that prints what a process sees of its container, one `PLACE<tab>VALUE` per line.
# Values that depend on the kernel or the cgroup version are normalized, as a program would read them.
# Arguments: `process`, or `all SECOND SYSCTLS`, where SECOND precedes the creation of the container.

say() { printf '%s\t%s\n' "$1" "$2"; }

process() {
  tr '\0' '\n' </proc/$$/environ | sed 's/^/env./; s/=/\t/'
  # The engine passes on those signals above 28 that its own parent left ignored.
  grep -E '^(Umask|Uid|Gid|Groups|Sig(Blk|Ign)|Cap...|NoNewPrivs|Seccomp):' /proc/self/status |
    sed 's/\t/ /g; s/^SigIgn: .\{9\}/SigIgn: /; s/^/status./; s/: */\t/'
  awk '{ print "process.first\t" ($1 == 1) "\nprocess.parent\t" $4
         print "process.leads its group\t" ($5 == $1) "\nprocess.leads its session\t" ($6 == $1)
         print "process.terminal\t" $7 }' /proc/$$/stat
  say process.directory "$(pwd)"
  say process.personality "$(cat /proc/self/personality)"
  say process.descriptors "$(ls /proc/self/fd | xargs)"
  sed '1d; s/^Max /limits./; s/   */\t/' /proc/self/limits
}

streams() {
  for fd in 0 1 2; do
    link=/proc/$$/fd/$fd
    target=$(readlink $link | sed 's/:.*//')
    say "streams.$fd" "$target $(stat -c %A $link) of $(stat -L -c %u $link)"
  done
}

# The image's own files are older than the container.
files() {
  {
    find / -xdev ! -path /proc ! -path /sys ! -path /dev | xargs stat -c '%Y %n' |
      awk -v since="$1" '$1 >= since && $2 != "/" { print $2 }'
    # There is a link to /proc/kcore where the kernel has that file.
    find /dev ! -name '*core'
  } | while read -r path; do
    say "files.$path" "$(stat -c '%A %u:%g %t,%T' "$path") $(readlink "$path")"
  done
  awk '{ sub(/^(10|100|172)\.[0-9.]*/, "(own address)"); $1 = $1; print "hosts." NR "\t" $0 }' /etc/hosts
  say names.file "$(cat /etc/hostname)"
  say names.host "$(hostname)"
  say names.full "$(hostname -f)"
  say names.servers "$(awk '$1 == "nameserver" { print $2 }' /etc/resolv.conf | xargs)"
}

# Each path is harmless if it is covered by a mount, or if the kernel lacks it.
GUARDED='/proc/acpi /proc/asound /proc/bus /proc/fs /proc/interrupts /proc/irq /proc/kcore
  /proc/keys /proc/latency_stats /proc/sched_debug /proc/scsi /proc/sys /proc/sysrq-trigger
  /proc/timer_list /proc/timer_stats /sys/devices/virtual/powercap /sys/firmware'

mounts() {
  for path in $GUARDED; do
    if [ ! -e "$path" ] || grep -q " $path " /proc/mounts; then say "guarded.$path" yes; fi
  done
  awk -v guarded=" $(echo $GUARDED) " '
    index(guarded, " " $2 " ") || $2 ~ /^\/sys\/fs\/cgroup|thermal_throttle$/ { next }
    # These mounts inherit their file system and flags from the state directory of the daemon.
    $2 ~ /^\/etc\/|^\/volume$/ { print "mounts." $2 "\t" substr($4, 1, 2); next }
    { kept = $3
      for (i = split($4, words, ","); i > 0; i--)
        if (words[i] ~ /^(r[ow]|nosuid|nodev|noexec|size=.*|ptmxmode=.*)$/) kept = kept " " words[i]
      print "mounts." $2 "\t" kept }' /proc/mounts
}

# Find the limits from the file system type of /sys/fs/cgroup, as language runtimes do.
cgroups() {
  cd /sys/fs/cgroup || return
  if [ -e cgroup.controllers ]; then
    memory=$(cat memory.max) used=$(cat memory.current) cpu=$(cat cpu.max) pids=$(cat pids.max)
    spent=$(awk '$1 == "usage_usec" { print $2 }' cpu.stat)
  else
    memory=$(sed 's/^9223372036854.*/max/' memory/memory.limit_in_bytes)
    used=$(cat memory/memory.usage_in_bytes) pids=$(cat pids/pids.max)
    cpu=$(cat cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us | sed 's/^-1$/max/' | xargs)
    spent=$(cat cpuacct/cpuacct.usage)
  fi
  say cgroups.memory "$memory"
  say cgroups.cpu "$cpu"
  say cgroups.pids "$pids"
  # A whole node uses more than this, so a lower value must be the container's own.
  [ "${used:-0}" -gt 0 ] && [ "$used" -le 67108864 ] && say "cgroups.counts its memory" yes
  [ "${spent:-0}" -gt 0 ] && say "cgroups.counts its CPU time" yes
  say cgroups.others "$(find . -mindepth 2 -type d | xargs)"
  say cgroups.writable "$(awk '$3 ~ /^cgroup/ && $4 ~ /^rw/ { print $2 }' /proc/mounts | xargs)"
}

# Kernels with tunnel drivers put links into each namespace, which stay down.
links() {
  say links.up "$(ip -o link | awk -F '[:@] *' '/[<,]UP/ { print $2 }' | sort | xargs)"
  say links.default "$(ip route | awk '$1 == "default" { print $5 }')"
  say links.loopback "$(ip -4 -o address show lo | awk '{ print $4 }')"
  say links.eth0.mtu "$(cat /sys/class/net/eth0/mtu)"
  say links.eth0.flags "$(cat /sys/class/net/eth0/flags /sys/class/net/eth0/operstate | xargs)"
  say links.eth0.addresses "$(ip -o address show eth0 | awk '{ print $3, $5 }' | xargs)"
}

streams
process
if [ "$1" = all ]; then
  files "$2"
  mounts
  links
  (cgroups)
  sysctl $3 2>/dev/null | sed 's/\t/ /g; s/^/sysctls./; s/ = */\t/'
fi
say end yes
