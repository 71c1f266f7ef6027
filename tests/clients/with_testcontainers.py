"""Drives the node at DOCKER_HOST with Testcontainers. It must run on that node's machine."""

import os
import unittest
from urllib.request import urlopen

from testcontainers.community.redis import RedisContainer
from testcontainers.core.config import ConnectionMode, testcontainers_config
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import HttpWaitStrategy, LogMessageWaitStrategy

SOCKET = os.environ["DOCKER_HOST"].removeprefix("unix://")

# Only Docker Hub has the image of Ryuk, the reaper, and a lab has no internet access.
testcontainers_config.ryuk_disabled = True
# If the whole lab is in a container, the library would look for the engine outside it.
testcontainers_config.connection_mode_override = ConnectionMode.docker_host
testcontainers_config.tc_host_override = "localhost"


class Testcontainers(unittest.TestCase):
    def test_a_module_serves_its_client(self) -> None:
        with RedisContainer() as redis, redis.get_client() as client:
            client.set("stock", "apples")
            self.assertEqual(client.get("stock"), b"apples")

    def test_a_copied_file_is_served_on_a_mapped_port(self) -> None:
        web = DockerContainer("nginx").with_exposed_ports(80).waiting_for(HttpWaitStrategy(80))
        with web.with_copy_into_container(b"welcome", "/usr/share/nginx/html/page"):
            url = f"http://{web.get_container_host_ip()}:{web.get_exposed_port(80)}/page"
            with urlopen(url, timeout=20) as page:
                self.assertEqual(page.read(), b"welcome")

    def test_containers_meet_by_an_alias(self) -> None:
        with Network() as network:
            db = DockerContainer("redis", network=network, network_aliases=["db"])
            db.waiting_for(LogMessageWaitStrategy("Ready to accept connections"))
            with db, DockerContainer("redis", command="sleep 1d", network=network) as client:
                self.assertEqual(client.exec("redis-cli -h db ping").output, b"PONG\n")

    def test_a_container_removes_another_through_the_socket_as_ryuk_does(self) -> None:
        reaper = DockerContainer("nginx").with_kwargs(auto_remove=True)
        with reaper.with_volume_mapping(SOCKET, "/var/run/docker.sock", "rw"):
            orphan = DockerContainer("busybox", command="sleep 1d", name="orphan").start()
            curl = "curl -fsS --unix-socket /var/run/docker.sock -X DELETE"
            removal = reaper.exec(f"{curl} http://localhost/containers/orphan?force=1&v=1")
            self.assertEqual(tuple(removal), (0, b""))
            containers = orphan.get_docker_client().client.containers
            self.assertEqual(containers.list(all=True, filters={"name": "orphan"}), [])


if __name__ == "__main__":
    unittest.main()
