//! Debian's ufw, firewalld and fail2ban on a node with containers.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use mesh_lab::host::netns_path;

use super::{NODE, Node, cases};

cases!("firewalls": one_rule_of_ufw_covers_all_networks, one_rule_of_firewalld_covers_all_networks,
    fail2ban_bans_a_client_of_a_published_port);

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Makes the unpacked programs look installed. It runs in mount and PID namespaces of its own, so
/// no file and no daemon outlasts the script.
const INSTALL: &str = r#"
package=$REPOSITORY/target/peers/firewalls/package
mkdir -p root && mount -t tmpfs none root && cd root && mkdir usr etc work1 work2
cp -a "$package"/usr "$package"/etc . && { [ ! -d "$package"/lib ] || cp -a "$package"/lib usr; }
cp usr/share/ufw/ufw.conf usr/share/ufw/iptables/*.rules etc/ufw
cp "$REPOSITORY"/dist/fail2ban/*.conf etc/fail2ban/action.d
mount -t overlay none -o "lowerdir=/usr,upperdir=$PWD/usr,workdir=$PWD/work1" /usr
mount -t overlay none -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work2" /etc
mount -t tmpfs none /var/log
meshctl() { "$MESHCTL" "$@"; }
soon() { for _ in $(seq 300); do "$@" && return; sleep 0.1; done; "$@"; }
"#;

/// `check` passes if a new container both gets a warning and is cut off, or neither.
const CHECK: &str = r#"
docker network create --ipv6 before
check() {
    warned=$(docker run -d --name probe --network "$2" busybox sleep 1d 2>&1 | grep -c 'firewall allow') || true
    [ "$1" = open ] && seconds=10 || seconds=1
    for client in 198.51.100.7 '[2001:db8:2::7]'; do
        got=open
        docker exec probe busybox timeout $seconds wget -qO- "http://$client/" || got=closed
        [ $got = "$1" ] || { echo "$client on $2 is $got" >&2; exit 1; }
    done
    [ "$warned" = 0 ] && got=open || got=closed
    [ $got = "$1" ] || { echo "$warned warnings, though $2 is $1" >&2; exit 1; }
    docker rm -f probe
}
# Hides the machine's own files from the package's script. /etc is a copy already.
purge() {
    unshare --mount sh -ec 'for dir in /run /var/lib /sys/fs/cgroup /opt/cni; do
        [ ! -d $dir ] || mount -t tmpfs none $dir
    done; sh -c "$0" postrm purge' "$(cat "$REPOSITORY"/dist/package/postrm)"
}
try() {
    check closed before
    meshctl firewall allow && meshctl firewall allow
    docker network create --ipv6 after
    check open before && check open after
    "$@" && check open after
    meshctl firewall remove && meshctl firewall remove
    check closed after
    meshctl firewall allow
    meshctl cni install --bin-dir "$PWD" purged
    purge
    test ! -e /etc/cni/net.d/mesh-purged.conflist
    check closed after
    "$@"
    check closed after
}
"#;

/// Runs a script on the node. Afterwards, removes the firewall's tables.
fn with_programs(n: &Node<'_>, script: &str) -> Result<()> {
    let unpacked = Path::new(REPOSITORY).join("target/peers/firewalls");
    ensure!(unpacked.exists(), "the firewalls are not here: run `cargo xtask setup`");
    fs::write(n.scratch().join("script"), format!("{INSTALL}{script}"))?;
    let exec = format!("nsenter --net={}", netns_path(&n.c.lab.name().netns(NODE)).display());
    let private = "unshare --mount --pid --fork --kill-child --mount-proc";
    let meshctl = n.c.lab.meshctl().display();
    let shell = format!("env REPOSITORY={REPOSITORY} MESHCTL={meshctl} bash -eu script");
    let outcome = n.sh_within("150", &format!("{exec} {private} {shell}"))?.ok();
    for table in ["ip filter", "ip6 filter", "inet firewalld"] {
        // A newer firewalld's table has flags, so adding it again would fail.
        let delete = format!("if nft list table {table}; then nft delete table {table}; fi");
        n.c.on(NODE, &["sh", "-c", &delete])?.ok()?;
    }
    outcome.map(drop)
}

fn one_rule_of_ufw_covers_all_networks(n: &Node<'_>) -> Result<()> {
    // ufw would change the node's sysctls for the cases that follow.
    let start = ": >/etc/ufw/sysctl.conf; ufw logging off; ufw --force enable";
    with_programs(n, &format!("{CHECK}{start}; try ufw reload"))
}

fn one_rule_of_firewalld_covers_all_networks(n: &Node<'_>) -> Result<()> {
    let start = "DBUS_SYSTEM_BUS_ADDRESS=$(dbus-daemon --session --fork --print-address)
        export DBUS_SYSTEM_BUS_ADDRESS
        firewalld --nofork --nopid &
        soon firewall-cmd --state";
    with_programs(n, &format!("{CHECK}{start}; try firewall-cmd --reload"))
}

/// The banned client is the router, which is on the node's own link.
fn fail2ban_bans_a_client_of_a_published_port(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create --ipv6 both")?;
    n.serve("one", "--network both -p 8080:80")?;
    let jail = "[web]\nenabled=true\nfilter=nginx-http-auth\nlogpath=/var/log/web\n\
                banaction=mesh-blackhole";
    let (node, router) = (n.c.lab.node(NODE)?, netns_path(&n.c.lab.name().netns("router")));
    let script = format!(
        r#"rm /etc/fail2ban/jail.d/*; : >/var/log/web; echo '{jail}' >/etc/fail2ban/jail.local
        sed -i 's/^dbfile.*/dbfile=None/' /etc/fail2ban/fail2ban.conf
        fail2ban() {{ fail2ban-client -s "$PWD/socket" -p "$PWD/pid" "$@"; }}
        answers() {{ nsenter --net={} curl -s --max-time 0.5 "http://$1:8080/hostname"; }}
        silent() {{ ! answers "$1"; }}
        fail2ban start
        for ends in '192.0.2.1 {}' '2001:db8:1::1 [{}]'; do
            read -r client address <<<"$ends"
            soon answers "$address"
            echo "$(date '+%Y/%m/%d %T') [error] 1#0: *1 user \"a\": password mismatch, \
client: $client, server: web, request: \"GET / HTTP/1.1\", host: \"web\"" | sed 'p;p;p;p' >>/var/log/web
            soon silent "$address"
            fail2ban unban "$client"
            soon answers "$address"
        done"#,
        router.display(),
        node.address,
        node.address6
    );
    with_programs(n, &script)
}
