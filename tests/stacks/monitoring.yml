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
  # Stands in for Prometheus. The exporter is down during an update, since it holds the node's port.
  server:
    image: busybox
    command: sh -c "echo graphs >/tmp/index.html && exec busybox httpd -f -h /tmp"
    init: true
    ports: ["8195:80"]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, monitor: 1s}
networks:
  node: {external: true, name: host}
