# A stack that runs in a real Docker Swarm, from which it is imported.
version: "3.8"
services:
  db:
    image: postgres
    networks: [back]
    secrets: [password]
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    volumes: ["rows:/var/lib/postgresql/data"]
    deploy:
      placement: {constraints: [node.labels.disk == fast]}
  web:
    image: busybox
    command: busybox httpd -f -h /www
    stop_signal: SIGKILL
    ports: ["8180:80"]
    networks: [back]
    configs: [{source: page, target: /www/index.html}]
    deploy: {mode: global}
networks:
  back:
volumes:
  rows:
secrets:
  password: {file: ./password.txt}
configs:
  page: {file: ./shop.conf}
