# Filebeat's mounts, with busybox in its place. It serves a page of its state.
version: "3.8"
services:
  filebeat:
    image: busybox
    command: sh -c "echo filebeat >/tmp/index.html && exec busybox httpd -f -h /tmp"
    init: true
    ports: ["8194:80"]
    volumes:
      - /var/lib/docker/containers:/var/lib/docker/containers:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      mode: global
      update_config: {order: start-first, parallelism: 0, monitor: 1s}
