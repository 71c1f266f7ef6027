# A lab of one node: a host program and a container answer at published ports and by name. The
# container runs under the default seccomp filter, whose numbers differ between architectures.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "failed in line $LINENO: $BASH_COMMAND"; meshctl status' ERR

meshctl lab up --managers 1 --workers 0
eval "$(meshctl lab env m1)"
test "$(meshctl node inspect m1 --format '{{.Description.Platform.Architecture}}')" = aarch64
meshctl network create app

mkdir -p layer/bin layer/www image
cp /bin/busybox layer/bin/
echo container > layer/www/index.html
tar -cf image/layer.tar -C layer .
digest=$(sha256sum image/layer.tar)
jq -n --arg layer "sha256:${digest%% *}" \
    '{architecture: "arm64", os: "linux", rootfs: {type: "layers", diff_ids: [$layer]}}' > image/config.json
echo '[{"Config": "config.json", "RepoTags": ["site:1"], "Layers": ["layer.tar"]}]' > image/manifest.json
tar -c -C image manifest.json config.json layer.tar | meshctl image load

meshctl service create --quiet --name program --network app --publish 8080:80 --runtime process -- meshctl whoami
meshctl service create --quiet --name site --network app --publish 8081:80 --no-resolve-image \
    site:1 /bin/busybox httpd -f -h /www

fetch() { meshctl lab exec client -- curl --silent --fail --retry 9 --retry-all-errors "http://192.0.2.11:$1/"; }
inside() { meshctl task exec site.1 -- /bin/busybox "$@"; }
fetch 8080 | grep program
fetch 8081 | grep container
inside wget -qO- http://program/ | grep program
inside grep 'Seccomp:.2' /proc/self/status
meshctl lab down
