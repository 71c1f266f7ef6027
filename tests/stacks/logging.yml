# Filebeat's mounts, with busybox in its place.
version: "3.8"
services:
  filebeat:
    image: busybox
    command: sleep 1d
    init: true
    volumes:
      - /var/lib/docker/containers:/var/lib/docker/containers:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      mode: global
      update_config: {parallelism: 0, monitor: 1s}
