# Workers and their Redis, with a health check, limits and bounded logs.
services:
  redis:
    image: redis
    healthcheck: {test: [CMD, redis-cli, ping], interval: 2s}
    logging: {driver: local, options: {max-size: 1m}}
    deploy:
      resources: {limits: {memory: 128M}, reservations: {memory: 16M}}
  worker:
    image: redis
    command: >-
      sh -c "until redis-cli -h redis set release ${RELEASE:-1}; do sleep 1; done;
      echo working >/tmp/index.html && exec busybox httpd -f -h /tmp"
    init: true
    ports: ["8197:80"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, parallelism: 0, monitor: 1s}
