# Ansible compares each option with the output of `inspect`, and replaces a container that differs.
- name: Run containers on the node at DOCKER_HOST
  hosts: localhost
  gather_facts: false
  vars:
    release: first
    memory: 64M
    state: started
  module_defaults:
    group/community.docker.docker:
      docker_host: "{{ lookup('env', 'DOCKER_HOST', default=undef()) }}"
  tasks:
    - name: Create a network
      community.docker.docker_network:
        name: app
        ipam_config: [{subnet: 10.77.0.0/24}]

    - name: Create a volume
      community.docker.docker_volume:
        name: data

    - name: Run a container with few options
      community.docker.docker_container:
        name: plain
        image: busybox
        command: sleep 1d
        comparisons: {"*": strict}
        init: true
        memory: "{{ memory }}"
        memory_swap: 256M
        state: "{{ state }}"

    - name: Run a container with many options
      community.docker.docker_container:
        name: web
        image: busybox
        command: busybox httpd -f -p 80 -h /etc
        cap_drop: [MKNOD]
        capabilities: [NET_ADMIN]
        cpu_shares: 512
        cpus: 0.5
        devices: ["/dev/null:/dev/sink:rwm"]
        dns_search_domains: [example.test]
        env: {RELEASE: "{{ release }}"}
        etc_hosts: {db: 10.77.0.99}
        groups: ["50"]
        healthcheck: {test: [CMD, "true"], interval: 1s, retries: 5}
        hostname: web
        labels: {tier: front}
        log_driver: json-file
        log_options: {max-size: 1m}
        mounts: [{source: data, target: /mounted, read_only: true}]
        networks: [{name: app, aliases: [www], ipv4_address: 10.77.0.10}, {name: bridge}]
        pids_limit: 100
        published_ports: ["8080:80", "127.0.0.1:8053:53/udp", "81"]
        read_only: true
        restart_policy: unless-stopped
        security_opts: [no-new-privileges]
        shm_size: 16M
        state: "{{ state }}"
        stop_signal: SIGKILL
        stop_timeout: 5
        sysctls: {net.core.somaxconn: "512"}
        tmpfs: ["/run:size=1m"]
        ulimits: ["nofile:1024:2048"]
        volumes: ["data:/data", /cache]
        working_dir: /data
