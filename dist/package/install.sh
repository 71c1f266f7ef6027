#!/bin/sh
# Installs or upgrades mesh from the tarball; `install.sh --uninstall` removes it.
set -eu
cd "$(dirname "$0")"
fail() { echo "install.sh: $*" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail "run it as root"
! dpkg-query --search /usr/bin/meshd >/dev/null 2>&1 || fail "mesh is installed as a package: use apt"
# The list of installed files, and of the directories that were created for them.
files=/usr/share/mesh/files
directories=/usr/share/mesh/directories

case "${1-}" in
"")
    command -v nft >/dev/null || fail "nft is missing: install the package nftables"
    if grep -qs Y /sys/module/apparmor/parameters/enabled && ! command -v apparmor_parser >/dev/null; then
        fail "AppArmor is on, and apparmor_parser is missing: install the package apparmor"
    fi
    command -v systemctl >/dev/null || fail "systemd is missing"
    usr/bin/meshd --version >/dev/null || fail "meshd does not run on this machine"
    previous=$(/usr/bin/meshd --version 2>/dev/null || true)
    [ -z "$previous" ] || scripts/preinst upgrade "${previous#meshd }"
    mkdir -p /usr/share/mesh
    find etc usr -type d | while read -r directory; do
        [ -d "/$directory" ] || { install -d "/$directory"; echo "/$directory"; }
    done >> $directories
    find usr etc/fail2ban -type f | while read -r file; do
        # Replace files atomically, because the running daemon executes its own binary for each task.
        install -m "$(stat -c %a "$file")" "$file" "/$file.new"
        mv "/$file.new" "/$file"
        echo "/$file"
    done >> $files
    sort -u -o $files $files
    [ -e /etc/mesh/meshd.toml ] || install -m 644 etc/mesh/meshd.toml /etc/mesh/
    scripts/postinst configure "$previous"
    ;;
--uninstall)
    [ -e $files ] || fail "mesh is not installed from a tarball"
    scripts/prerm remove
    xargs rm -f /etc/mesh/meshd.toml < $files
    sort -ru $directories | xargs -r rmdir --ignore-fail-on-non-empty
    rm -r /usr/share/mesh
    scripts/postrm purge
    ;;
*) fail "usage: install.sh [--uninstall]" ;;
esac
