# A database with its secret and its volume, and a job that adds a row at each deployment.
x-postgres: &postgres
  image: postgres
  secrets: [password]
  environment:
    POSTGRES_PASSWORD_FILE: /run/secrets/password
    RELEASE: ${RELEASE:?set it to any word}

services:
  db:
    <<: *postgres
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {test: psql -h /tmp -U postgres -c 'select 1', interval: 1s, retries: 60}
    deploy:
      # A volume belongs to one node.
      placement: {constraints: [node.hostname==m1]}
  migrate:
    <<: *postgres
    depends_on: {db: {condition: service_healthy}}
    entrypoint: [sh, -c]
    command:
      - >-
        PGPASSWORD=$$(cat /run/secrets/password) psql -h db -U postgres
        -c 'create table if not exists releases (name text)'
        -c "insert into releases values ('$$RELEASE')"
    deploy: {mode: replicated-job}

volumes:
  data:
secrets:
  password: {external: true}
