name: shop

x-busybox: &busybox
  image: busybox
  init: true

services:
  seed:
    <<: *busybox
    command: sh -c 'test -e /data/stock || echo apples >/data/stock; echo seeded'
    network_mode: none
    volumes: [data:/data]
  db:
    <<: *busybox
    command: busybox httpd -f -p 80 -h /data
    depends_on:
      seed: {condition: service_completed_successfully}
    healthcheck:
      test: wget -qO- http://127.0.0.1/stock
      interval: 300ms
      retries: 30
    networks:
      back: {aliases: [store]}
    restart: unless-stopped
    volumes: [data:/data]
  web:
    <<: *busybox
    # The first request is not retried, so it proves the startup order.
    command: sh -ec 'wget -qO- http://store/stock; exec busybox httpd -f -p 80 -h /site'
    configs:
      - {source: page, target: /site/index.html}
    depends_on:
      db: {condition: service_healthy}
    networks: [default, back]
    ports: ["8080:80"]
    volumes: [/cache, ".:/project:ro"]
  worker:
    <<: *busybox
    command: sleep 1d
    mem_limit: 64m
    scale: 2

configs:
  page: {content: welcome}

networks:
  back: {internal: true}

volumes:
  data:
