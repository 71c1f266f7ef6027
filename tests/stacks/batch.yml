# Jobs: one for each node, one in parts, and one every night.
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
