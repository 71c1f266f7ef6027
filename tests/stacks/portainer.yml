# Portainer's agent, with nginx in its place: the API and the volumes of every node.
version: "3.8"
services:
  agent:
    image: nginx
    ports: ["8196:80"]
    networks: [agents]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - /var/lib/docker/volumes:/var/lib/docker/volumes
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      mode: global
      update_config: {order: start-first, parallelism: 0, monitor: 1s}
      placement: {constraints: [node.platform.os == linux]}
networks:
  agents: {driver: overlay, attachable: true}
