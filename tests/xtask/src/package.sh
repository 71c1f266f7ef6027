# package.sh DEB TARBALL ROOT: installs each into an empty Debian, runs a lab with the installed
# programs, installs over them while it runs, and removes them.
set -euo pipefail
deb=$1 tarball=$2 root=$3
meshctl=$root/usr/bin/meshctl
export MESH_LAB=package
trap 'echo "failed in line $LINENO: $BASH_COMMAND"; $meshctl lab down' ERR

inside() { chroot "$root" "$@"; }
on() { $meshctl lab exec "$1" -- "${@:2}"; }
# All but what dpkg and the tools for users keep for themselves.
traces() {
    find "$root" | grep -Ev '/var/(lib/dpkg|log|cache)/|/etc/[a-z]+-$|/\.pwd\.lock' | sort
    cat "$root/etc/group"
}

. /etc/os-release
mmdebstrap --quiet --variant=essential --include=systemd,nftables,passwd "$VERSION_CODENAME" "$root"
cp "$deb" "$root/opt/mesh.deb"
tar -xf "$tarball" -C "$root/opt" --strip-components=1
before=$(traces)

for way in 'dpkg --install /opt/mesh.deb|dpkg --purge mesh' '/opt/install.sh|/opt/install.sh --uninstall'; do
    install=${way%|*} remove=${way#*|}
    inside $install
    inside meshd config check > /dev/null
    inside getent group mesh
    inside systemctl is-enabled meshd
    test -x "$root/usr/bin/mesh-cni"
    test -s "$root/usr/share/man/man1/meshctl-service-create.1.gz"

    $meshctl lab up --managers 1 --workers 1
    on m1 meshctl service create -q --name web -p 80:80 --runtime process -- meshctl whoami --http 80
    task=$(on m1 meshctl service ps -q web)
    echo '# mine' >> "$root/etc/mesh/meshd.toml"
    inside $install
    grep -q '# mine' "$root/etc/mesh/meshd.toml"
    for node in m1 w1; do $meshctl lab node $node kill; $meshctl lab node $node start; done
    on m1 meshctl service scale web=2 > /dev/null
    on client curl -fsS http://192.0.2.21/ | grep 198.51.100.7
    on m1 meshctl service ps -q --filter desired-state=running web | grep "$task"

    cp -a /var/lib/mesh-lab/package/w1 "$root/var/lib/mesh"
    $meshctl lab down
    if inside $remove; then echo "a member of a cluster was uninstalled"; false; fi
    rm -r "$root/var/lib/mesh/identity"
    inside $remove
    diff <(echo "$before") <(traces)
    echo "✓ $install"
done
rm -rf --one-file-system "$root"
