# One object of each kind, for OpenTofu's Docker provider. A new `release` updates the service.

terraform {
  required_providers {
    # conda-forge installs kreuzwerker's provider under this name.
    docker = { source = "registry.terraform.io/hashicorp/docker" }
  }
}

variable "release" {
  type = string
}

resource "docker_network" "back" {
  name   = "back"
  driver = "overlay"
}

resource "docker_network" "front" {
  name = "front"
}

resource "docker_volume" "data" {
  name = "data"
}

resource "docker_secret" "key" {
  name = "key"
  data = base64encode("value")
}

resource "docker_image" "busybox" {
  name         = "busybox:latest"
  keep_locally = true
}

resource "docker_container" "box" {
  name         = "box"
  image        = docker_image.busybox.image_id
  command      = ["sleep", "1d"]
  network_mode = "bridge"
  networks_advanced {
    name    = docker_network.front.name
    aliases = ["store"]
  }
  ports {
    internal = 80
    external = 8080
  }
  volumes {
    volume_name    = docker_volume.data.name
    container_path = "/data"
  }
}

resource "docker_service" "web" {
  name = "web"
  task_spec {
    container_spec {
      image       = docker_image.busybox.repo_digest
      command     = ["sleep", "1d"]
      env         = { RELEASE = var.release }
      stop_signal = "SIGKILL"
      secrets {
        secret_id   = docker_secret.key.id
        secret_name = docker_secret.key.name
        file_name   = "key"
      }
    }
    networks_advanced {
      id = docker_network.back.id
    }
  }
  endpoint_spec {
    ports {
      target_port    = 80
      published_port = 8081
    }
  }
}
