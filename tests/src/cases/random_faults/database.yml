# PostgreSQL with a named volume and no constraint. Unlike the image's own script, this one survives
# a kill or a full disk during its first start. A lab's crash keeps the page cache, so nothing is
# synced.
services:
  db:
    image: postgres
    ports: ["5432:5432"]
    networks: [app]
    volumes: ["rows:/var/lib/postgresql/data"]
    environment: {NODE: "{{.Node.Hostname}}"}
    entrypoint:
      - sh
      - -ec
      - |
        busybox chown postgres /var/lib/postgresql/data
        exec busybox su postgres -s /bin/sh -c "$$0"
      - |
        set -e
        cd /var/lib/postgresql/data
        bin=/usr/lib/postgresql/15/bin
        if [ ! -d db ]; then
          rm -rf new
          $$bin/initdb -D new --auth=trust --locale=C --no-sync --wal-segsize=1
          echo "host all all all trust" >>new/pg_hba.conf
          busybox mv new db
        fi
        [ -s db/postmaster.pid ] || rm -f db/postmaster.pid
        exec $$bin/postgres -D db -k '' -c listen_addresses='*' -c cluster_name="$$NODE" \
          -c jit=off -c fsync=off -c autovacuum=off -c shared_buffers=8MB \
          -c idle_session_timeout=1min
    deploy:
      restart_policy: {delay: 1s}
      update_config: {failure_action: continue, monitor: 1s}
networks:
  app: {external: true}
volumes:
  rows:
