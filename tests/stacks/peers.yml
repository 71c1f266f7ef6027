# A clustered application: fixed host names, one member per node, found by DNS.
services:
  member:
    image: busybox
    command: sh -c "cat /etc/hostname >/tmp/index.html && exec busybox httpd -f -h /tmp"
    init: true
    hostname: "member-{{.Task.Slot}}"
    environment: ["RELEASE=${RELEASE:-1}"]
    deploy:
      replicas: ${REPLICAS:-1}
      endpoint_mode: dnsrr
      placement: {max_replicas_per_node: 1}
      update_config: {order: start-first, monitor: 1s}
  # Looks up a member for each connection.
  gateway:
    image: busybox
    command: busybox nc -ll -p 80 -e busybox nc member 80
    init: true
    ports: ["8199:80"]
