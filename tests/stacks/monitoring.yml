# node-exporter's network and mounts, with busybox in its place. It serves the node's links.
version: "3.8"
services:
  exporter:
    image: busybox
    command: sh -c "mkdir /www && cat /host/proc/net/dev >/www/metrics && exec busybox httpd -f -p 9100 -h /www"
    init: true
    networks: [node]
    ports: [{target: 9100, published: 9100, mode: host}]
    volumes: ["/proc:/host/proc:ro", "/sys:/host/sys:ro", "/:/rootfs:ro"]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      mode: global
      update_config: {parallelism: 0, monitor: 1s}
networks:
  node: {external: true, name: host}
