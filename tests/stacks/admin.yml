# A tool on the network of another stack, `queue`, which is deployed first.
services:
  console:
    image: redis
    command: sh -c "echo console >/tmp/index.html && exec busybox httpd -f -h /tmp"
    init: true
    ports: ["8193:80"]
    networks: [queue]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, monitor: 1s}
networks:
  queue: {external: true, name: queue_default}
