# One agent that is server and client, and that contacts nothing but its node.
bind_addr            = "127.0.0.1"
disable_update_check = true

advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}

consul {
  auto_advertise   = false
  client_auto_join = false
  server_auto_join = false
}

server {
  enabled          = true
  bootstrap_expect = 1
}

client {
  enabled           = true
  cni_path          = "CNI_DIR"
  cni_config_dir    = "CNI_DIR"
  cpu_total_compute = 1000

  options = {
    "driver.allowlist" = "docker"
    # This leaves out the probes for Consul, Vault and each cloud's metadata service.
    "fingerprint.allowlist" = "arch,cgroup,cni,cpu,host,memory,network,nomad,signal,storage"
  }
}

plugin "docker" {
  config {
    infra_image = "pause:1"

    gc {
      image = false
    }
  }
}
