# Members of a cluster of their own: fixed host names, one on a node, found by DNS.
services:
  member:
    image: busybox
    command: busybox httpd -f -h /etc
    init: true
    hostname: "member-{{.Task.Slot}}"
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      endpoint_mode: dnsrr
      placement: {max_replicas_per_node: 1}
      update_config: {monitor: 1s}
