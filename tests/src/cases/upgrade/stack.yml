# The stack that an earlier release deploys before it is upgraded.
version: "3.8"
services:
  web:
    image: nginx
    ports: ["8080:80"]
    networks: [app]
    configs: [{source: site, target: /etc/nginx/conf.d/default.conf}]
    healthcheck: {test: [CMD, curl, -f, "http://localhost/"], interval: 2s}
    deploy:
      mode: global
      # With a hash, a connection whose flow was lost would get the same backend again.
      labels: {tier: front, mesh.lb: round-robin}
      update_config: {order: start-first, parallelism: 0, monitor: 1s}
  # Each task appends its secret to a file in the volume.
  store:
    image: busybox
    command:
      - sh
      - -c
      - cat /run/secrets/password >> /data/starts; echo started; exec busybox httpd -f -h /etc
    init: true
    ports: [{target: 80, published: 8081, mode: host}]
    networks: [back]
    secrets: [password]
    volumes: ["rows:/data"]
    deploy:
      placement: {constraints: [node.labels.zone == a]}
      resources: {limits: {memory: 64M}}
      update_config: {monitor: 1s}
networks:
  app: {external: true}
  back: {}
volumes:
  rows: {labels: {backup: daily}}
secrets:
  password: {external: true}
configs:
  site: {external: true}
