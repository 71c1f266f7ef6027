# A server without root, capabilities or a writable image. Its page is a templated config.
services:
  site:
    image: busybox
    command: busybox httpd -f -p 8080 -h /www
    init: true
    user: nobody
    read_only: true
    cap_drop: [ALL]
    volumes: [{type: tmpfs, target: /tmp}]
    configs: [{source: page, target: /www/index.html}]
    environment: ["RELEASE=${RELEASE:-1}"]
    ports: ["8192:8080"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, monitor: 1s}
configs:
  page: {file: ./hardened.html, template_driver: golang}
