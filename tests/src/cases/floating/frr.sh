#!/bin/sh
# Starts the unpacked FRR in $1 with the configuration $2. It needs a mount namespace of its own,
# since FRR insists on a group and on directories that only its installation creates.
set -eu

mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/tmp
mkdir /run/frr
printf 'root:x:0:\nfrrvty:x:0:root\n' >/run/group
mount --bind /run/group /etc/group

# vtysh works only if installed, so each daemon reads its own paragraphs.
: >/run/frr/zebra.conf
awk -v RS= '/^bfd/' "$2" >/run/frr/bfdd.conf
awk -v RS= '!/^bfd/' "$2" >/run/frr/bgpd.conf

libraries=$1/usr/lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH="$libraries:$libraries/frr"
for daemon in zebra bfdd bgpd; do
    "$1/usr/lib/frr/$daemon" --daemon -u root -g root -P 0 -f "/run/frr/$daemon.conf" \
        >>"$2.log" 2>&1
done
