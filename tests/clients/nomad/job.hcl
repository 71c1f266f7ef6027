job "shop" {
  group "web" {
    network {
      mode     = "cni/app"
      hostname = "shop"

      cni {
        args = { MESH_NAME = "shop" }
      }

      port "http" {
        static = 8080
        to     = 80
      }
    }

    task "web" {
      driver      = "docker"
      kill_signal = "SIGKILL"

      config {
        image   = "pause:1"
        command = "busybox"
        args    = ["httpd", "-f", "-p", "80", "-h", "/etc"]
      }
    }
  }
}
