# shellcheck shell=bash
# Runs the demo and the tests' set-up in an empty system, and checks that they enable no service.
# It goes on after a failure, since a run takes long.
set -u
status=0
trap 'echo "✗ line $LINENO: $BASH_COMMAND"; status=1' ERR

# The programs are built already.
export CARGO=true

# Lists what starts at boot, and the file with which the set-up holds daemons back.
services() {
    find /etc /usr/sbin -path '/etc/systemd/*.wants/*' -o -path '/etc/systemd/*.requires/*' \
        -o -path '/etc/rc[2-5S].d/S*' -o -name policy-rc.d | sort
}
before=$(services)

# A set-up is killed with its process group, while it installs a daemon.
setsid xtask images &
until [ -e /usr/bin/docker-registry ] || ! kill -0 $!; do sleep 0.1; done
kill -KILL -- -$!
flock ~/.cache/mesh/apt.lock true
test -z "$(dpkg --audit)"
diff <(echo "$before") <(services)

# The demo comes first, so that it cannot lean on the tests' tools.
xtask demo
xtask setup --all
diff <(echo "$before") <(services)

# What is only unpacked must find its libraries.
peers=$PWD/target/peers
"$peers/bin/docker" --version
"$peers/docker/package/usr/sbin/dockerd" --version
"$peers/compose/package/usr/libexec/docker/cli-plugins/docker-compose" version
chroot "$peers/busybox-static/package" /bin/busybox true
for program in keepalived avahi-daemon; do
    LD_LIBRARY_PATH=$peers/multicast/package/usr/lib/$(uname -m)-linux-gnu \
        "$peers/multicast/package/usr/sbin/$program" --version
done
PYTHONPATH=$peers/firewalls/package/usr/lib/python3/dist-packages \
    python3 -c 'import fail2ban.server.asyncserver, firewall.core.fw, ufw.util'

exit $status
