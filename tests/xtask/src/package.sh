# package.sh DEB TARBALL ROOT: installs each into an empty Debian, runs a lab with the installed
# programs, upgrades them while it runs, and removes them. One root is of this machine's release of
# Debian, which built them, and one of Debian 13.
set -Eeuo pipefail
deb=$1 tarball=$2 root=$3
meshctl=$root/usr/bin/meshctl
build=$(dpkg-deb --field "$deb" Version)
export MESH_LAB=package
namespace=mesh-package-pod
trap 'echo "failed in line $LINENO: $BASH_COMMAND"; $meshctl lab down; ip netns delete $namespace' ERR

inside() { chroot "$root" "$@"; }
on() { $meshctl lab exec "$1" -- "${@:2}"; }
# Lists all files except the state of dpkg and of the user management tools.
traces() {
    find "$root" | grep -Ev '/var/(lib/dpkg|log|cache)/|/etc/[a-z]+-$|/\.pwd\.lock' | sort
    cat "$root/etc/group"
}

# Puts the package and the tarball in /opt/new, and older versions with other binaries in /opt/old.
stage() {
    mkdir "$root/opt/new" "$root/opt/old"
    cp "$deb" "$root/opt/new/mesh.deb"
    for version in new old; do tar -xf "$tarball" -C "$root/opt/$version" --strip-components=1; done
    dpkg-deb --raw-extract "$deb" "$root/opt/deb"
    size=$(dpkg-deb --field "$deb" Installed-Size)
    files=$(du -sk --apparent-size "$root/opt/deb" | cut -f1)
    test $((size * 100 / files)) -ge 95 -a $((size * 100 / files)) -le 105
    sed -i 's/^Version:.*/&~old/' "$root/opt/deb/DEBIAN/control"
    for program in "$root"/opt/{old,deb}/usr/bin/*; do echo old >> "$program"; done
    dpkg-deb -Znone --build "$root/opt/deb" "$root/opt/old/mesh.deb" > /dev/null
    rm -r "$root/opt/deb"
}

is_complete() {
    inside meshd config check > /dev/null
    test "$(inside meshd --version)" = "meshd $build"
    test "$(inside meshctl --version)" = "meshctl $build"
    echo '{"cniVersion": "1.1.0"}' | CNI_COMMAND=VERSION inside mesh-cni | grep -F 1.1.0
    inside getent group mesh
    inside systemctl is-enabled meshd
    cmp dist/mesh-shutdown.service "$root/usr/lib/systemd/system/mesh-shutdown.service"
    cmp dist/fail2ban/mesh-blackhole.conf "$root/etc/fail2ban/action.d/mesh-blackhole.conf"
    cmp dist/mesh.link "$root/usr/lib/systemd/network/10-mesh.link"
    cmp dist/mesh.network "$root/usr/lib/systemd/network/10-mesh.network"
    cmp dist/mesh.networkmanager.conf "$root/usr/lib/NetworkManager/conf.d/10-mesh.conf"
    for file in man/man1/meshctl-service-create.1.gz bash-completion/completions/meshctl \
        zsh/vendor-completions/_meshctl fish/vendor_completions.d/meshctl.fish; do
        test -s "$root/usr/share/$file"
    done
    while read -r path; do diff -r "$path" "$root/usr/share/doc/mesh/$path"; done < dist/package/manual
}

# Calls the plugin that `meshctl cni install` copied, as a runtime on w1 would.
cni=$root/opt/cni
install_plugin() { on w1 meshctl cni install --bin-dir "$cni" --conf-dir "$cni" app; }
call_plugin() {
    echo "{\"cniVersion\": \"1.1.0\", \"name\": \"app\", \"type\": \"mesh-cni\", \"socket\": \"$socket\"}" |
        CNI_COMMAND=$1 CNI_CONTAINERID=pod CNI_NETNS=/run/netns/$namespace CNI_IFNAME=eth0 CNI_PATH=$cni "$cni/mesh-cni"
}
pod_reaches_web() {
    address=$(ip netns exec $namespace dig +short @127.0.0.11 web)
    ip netns exec $namespace curl -fsS --noproxy '*' --retry 3 --max-time 5 "http://$address/" > /dev/null
}

# resolvers_run VERSION: waits until each node's resolver runs that version's binary.
resolvers_run() {
    local node pid deadline=$((SECONDS + 30))
    for node in m1 w1; do
        until
            pid=$(pgrep -f "meshd dns --control-socket /var/lib/mesh-lab/package/$node/" || true)
            cmp -s "/proc/$pid/exe" "$root/opt/$1/usr/bin/meshd"
        do
            [ $SECONDS -lt $deadline ] || { echo "the resolver of $node is not the $1 one"; false; }
            sleep 0.1
        done
    done
}

# try INSTALL REMOVE: VERSION in the command INSTALL stands for `old` and `new`.
try() {
    before=$(traces)
    inside ${1/VERSION/old}
    is_complete

    ip netns add $namespace
    $meshctl lab up --managers 1 --workers 1
    socket=$(on w1 printenv MESH_HOST | sed 's|^unix://||')
    on m1 meshctl network create --attachable app
    on m1 meshctl service create -q --name web --network app -p 80:80 --runtime process -- meshctl whoami --http 80
    task=$(on m1 meshctl service ps -q web)
    install_plugin
    call_plugin ADD
    pod_reaches_web
    resolvers_run old

    echo '# mine' >> "$root/etc/mesh/meshd.toml"
    inside ${1/VERSION/new}
    is_complete
    for program in meshd meshctl mesh-cni; do cmp "$root"/{opt/new/,}usr/bin/$program; done
    grep -q '# mine' "$root/etc/mesh/meshd.toml"
    # What systemd does on a real machine.
    for node in m1 w1; do $meshctl lab node $node restart; done
    resolvers_run new
    on m1 meshctl service scale web=2 > /dev/null
    test "$(on m1 meshctl node ls --format '{{.EngineVersion}}' | sort -u)" = "$build"
    format='{{.Client.Version}} {{.Server.Version}}'
    test "$(on m1 meshctl version --format "$format")" = "$build $build"
    on client curl -fsS http://192.0.2.21/ | grep 198.51.100.7
    on m1 meshctl service ps -q --filter desired-state=running web | grep "$task"
    pod_reaches_web
    install_plugin
    cmp "$cni/mesh-cni" "$root/opt/new/usr/bin/mesh-cni"
    call_plugin DEL
    ip netns delete $namespace
    rm -r "$cni"

    cp -a /var/lib/mesh-lab/package/w1 "$root/var/lib/mesh"
    $meshctl lab down
    if inside $2; then echo "a member of a cluster was uninstalled"; false; fi
    rm -r "$root/var/lib/mesh/identity"
    install -D /dev/null "$root/var/lib/mesh/standalone/box.jsonl"
    if inside $2; then echo "a node with a container was uninstalled"; false; fi
    rm "$root/var/lib/mesh/standalone/box.jsonl"
    inside $2
    diff <(echo "$before") <(traces)
    echo "✓ $release: ${1/VERSION/new}"
}

if commit=$(git log -1 --no-show-signature --format=%h); then
    [[ ${build%.dirty} = *.g$commit ]]
fi
. /etc/os-release
[ "$ID" = debian ] || VERSION_CODENAME=trixie
for release in $(printf '%s\n' "$VERSION_CODENAME" trixie | uniq); do
    mmdebstrap --quiet --variant=essential --include=apparmor,systemd,nftables,passwd \
        "$release" "$root"
    stage
    try 'dpkg --install /opt/VERSION/mesh.deb' 'dpkg --purge mesh'
    try '/opt/VERSION/install.sh' '/opt/new/install.sh --uninstall'
    rm -rf --one-file-system "$root"
done
