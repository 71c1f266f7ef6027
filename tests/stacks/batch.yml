# Jobs: one for each node, one in parts, and one every night. A server shows their results.
services:
  prepare:
    image: busybox
    command: echo release ${RELEASE:-1}
    deploy: {mode: global-job}
  convert:
    image: busybox
    command: sh -c "echo part $$PART"
    environment: {PART: "{{.Task.Slot}}"}
    deploy:
      mode: replicated-job
      replicas: ${REPLICAS:-1}
  report:
    image: busybox
    command: echo report
    deploy:
      mode: replicated-job
      labels: {mesh.schedule: "30 2 * * *"}
  results:
    image: busybox
    command: sh -c "echo release ${RELEASE:-1} >/tmp/index.html && exec busybox httpd -f -h /tmp"
    init: true
    ports: ["8198:80"]
    deploy:
      replicas: ${REPLICAS:-1}
      update_config: {order: start-first, monitor: 1s}
