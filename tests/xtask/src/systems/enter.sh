# shellcheck shell=bash
# enter.sh ROOT COMMAND...: runs a command in the system below ROOT, in the directory that has the
# current one's path. Its mounts and processes end with it, and the host never sees the mounts.
set -eu
if [ $$ != 1 ]; then
    exec unshare --mount --propagation private --pid --fork --kill-child bash "$0" "$@"
fi
root=$1 directory=$PWD
shift

mount --bind "$root" "$root"
cd "$root"
mount -t proc proc proc
mount -t tmpfs -o mode=755 tmpfs run
mount --rbind /dev dev
mount --rbind /sys sys
mount -t bpf bpf sys/fs/bpf

# Behind a proxy, pip and npm need the certificates that the host trusts.
cp /etc/ssl/certs/ca-certificates.crt run/host.crt
mapfile -t proxies < <(env | grep -iE '^(https?|no)_proxy=')

# With chroot, a process that joins a mount namespace would find itself in the host's root.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
pivot_root . mnt
umount --lazy /mnt
cd "$directory"

# This shell stays, to reap the daemons of a lab.
env -i PATH=$PATH HOME=/root PIP_CERT=/run/host.crt NODE_EXTRA_CA_CERTS=/run/host.crt \
    "${proxies[@]}" "$@"
