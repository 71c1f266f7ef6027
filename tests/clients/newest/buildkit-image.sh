#!/bin/bash
# Makes a stand-in for the image moby/buildkit, which no package registry has. It runs the real
# BuildKit that Docker's engine contains.
#
# Usage: buildkit-image.sh ENGINE_DIRECTORY BUILDX_PROGRAM IMAGE_NAME
set -euo pipefail

root=$(mktemp -d "$HOME/buildkit.XXXXXX")
mkdir -p "$root"/{bin,etc,run,tmp,var}
cp "$1"/usr/sbin/dockerd "$1"/usr/bin/containerd "$2" /usr/sbin/runc /bin/busybox "$root/bin"
{ ldd "$root"/bin/* 2>/dev/null || true; } | grep -oP '\s\K/\S+' | sort -u |
    xargs cp --parents -t "$root"

cat >"$root/bin/buildkitd" <<'END'
#!/bin/busybox sh
# The pid files of a killed engine would keep the next one from starting.
busybox rm -rf /var/run/docker*
exec dockerd --data-root /var/lib/buildkit --feature containerd-snapshotter \
    --iptables=false --ip6tables=false --userland-proxy=false --insecure-registry 198.51.100.0/24
END

# buildx runs `buildctl debug workers` until that succeeds, and then `buildctl dial-stdio`.
cat >"$root/bin/buildctl" <<'END'
#!/bin/busybox sh
test "$1" = dial-stdio && exec docker-buildx dial-stdio
test -S /var/run/docker.sock && docker-buildx du
END
chmod +x "$root"/bin/build*

tar -cC "$root" . | docker import -c 'ENTRYPOINT ["buildkitd"]' - "$3"
rm -r "$root"
