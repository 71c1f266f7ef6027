# A tool on the network of another stack, `queue`, which is deployed first.
services:
  console:
    image: redis
    command: sleep 1d
    init: true
    networks: [queue]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {monitor: 1s}
networks:
  queue: {external: true, name: queue_default}
