# A web server in front of an application with a database, its secret and its volume.
version: "3.8"
services:
  web:
    image: nginx
    ports: ["8190:80"]
    networks: [front]
    configs: [{source: site, target: /etc/nginx/conf.d/default.conf}]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, failure_action: rollback, monitor: 1s}
  api:
    image: nginx
    networks: [front, back]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, monitor: 1s}
  db:
    image: postgres
    networks: [back]
    secrets: [password]
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    volumes: ["rows:/var/lib/postgresql/data"]
    deploy:
      placement: {constraints: [node.role == manager]}
networks:
  front:
  back: {internal: true}
volumes:
  rows:
secrets:
  password: {file: ./password.txt}
configs:
  site: {file: ./shop.conf}
