# Traefik's deployment, with nginx in its place: a host port and the API on every manager.
version: "3.8"
services:
  traefik:
    image: nginx
    ports: [{target: 80, published: 8191, mode: host}]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    configs: [{source: routes, target: /etc/nginx/conf.d/default.conf}]
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      mode: global
      placement: {constraints: [node.role == manager]}
      update_config: {order: start-first, monitor: 1s}
  app:
    image: nginx
    deploy:
      replicas: ${REPLICAS:-1}
      labels:
        - traefik.enable=true
        - traefik.swarm.lbswarm=true
        - traefik.http.services.app.loadbalancer.server.port=80
configs:
  routes: {file: ./proxy.conf}
