"""Drives the node at DOCKER_HOST with Docker's SDK for Python."""

import io
import os
import socket
import tarfile
import unittest
from contextlib import closing

import docker
from docker.errors import APIError, ContainerError, NotFound
from docker.models.containers import Container


class DockerPy(unittest.TestCase):
    def setUp(self) -> None:
        self.client = docker.DockerClient(os.environ["DOCKER_HOST"], timeout=20)
        self.addCleanup(self.client.close)

    def idle(self, name: str) -> Container:
        container = self.client.containers.run(
            "busybox", "sleep 1d", name=name, init=True, detach=True
        )
        self.addCleanup(container.remove, force=True)
        return container

    def test_run_pulls_a_missing_image_and_returns_the_output(self) -> None:
        self.client.images.remove("busybox")
        self.assertEqual(self.client.containers.run("busybox", "echo hi", remove=True), b"hi\n")

    def test_failures_raise_their_own_exceptions(self) -> None:
        with self.assertRaises(ContainerError) as failed:
            self.client.containers.run("busybox", "sh -c 'echo no >&2; exit 3'", remove=True)
        self.assertEqual((failed.exception.exit_status, failed.exception.stderr), (3, b"no\n"))
        with self.assertRaises(NotFound):
            self.client.containers.get("taken")
        self.idle("taken")
        with self.assertRaises(APIError) as refused:
            self.idle("taken")
        self.assertEqual(refused.exception.status_code, 409)

    def test_each_verb_has_its_state_and_its_event(self) -> None:
        with closing(self.client.events(decode=True, filters={"container": "life"})) as events:
            box = self.idle("life")
            box.pause()
            self.assertEqual(self.client.containers.list(filters={"status": "paused"}), [box])
            box.unpause()
            box.update(mem_limit="64m", memswap_limit="128m")
            box.stop()
            self.assertEqual(box.wait()["StatusCode"], 143)
            for action in ["create", "start", "pause", "unpause", "update", "kill"]:
                self.assertEqual(next(events)["Action"], action)
            self.assertEqual({next(events)["Action"] for _ in range(2)}, {"stop", "die"})
        box.restart()
        stats = self.client.api.stats("life", stream=False, one_shot=True)
        assert isinstance(stats, dict)
        self.assertEqual(stats["memory_stats"]["limit"], 64 << 20)

    def test_exec_separates_the_streams(self) -> None:
        script = "sh -c 'echo $WORD; pwd >&2; exit 2'"
        result = self.idle("box").exec_run(
            script, environment={"WORD": "hi"}, workdir="/tmp", demux=True
        )
        self.assertEqual(tuple(result), (2, (b"hi\n", b"/tmp\n")))

    def test_prompt_output_is_not_lost_with_the_head_of_the_response(self) -> None:
        box = self.client.containers.run("busybox", "echo hi", detach=True)
        self.addCleanup(box.remove)
        box.wait()
        self.assertEqual([box.attach(logs=True) for _ in range(50)], [b"hi\n"] * 50)

    def test_a_created_container_shows_its_mac_address(self) -> None:
        mac = "02:00:00:00:00:07"
        box = self.client.containers.create("busybox", mac_address=mac)
        self.addCleanup(box.remove)
        self.assertEqual(box.attrs["NetworkSettings"]["Networks"]["bridge"]["MacAddress"], mac)

    def test_an_attached_socket_carries_input(self) -> None:
        box = self.client.containers.create("busybox", "head -n 1", stdin_open=True)
        self.addCleanup(box.remove, force=True)
        attached = box.attach_socket(params={"stdin": 1, "stream": 1})
        assert isinstance(attached, socket.SocketIO)
        with closing(attached), socket.socket(fileno=os.dup(attached.fileno())) as stdin:
            box.start()
            stdin.sendall(b"hello\n")
            self.assertEqual(b"".join(box.logs(stream=True, follow=True)), b"hello\n")

    def test_archives_carry_files_both_ways(self) -> None:
        box = self.idle("box")
        chunks, stat = box.get_archive("/etc/passwd")
        archive = b"".join(chunks)
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            self.assertEqual(files.getmember("passwd").size, stat and stat["size"])
        box.put_archive("/tmp", archive)
        self.assertEqual(box.exec_run("busybox cmp /etc/passwd /tmp/passwd").exit_code, 0)
        self.assertIn({"Path": "/tmp/passwd", "Kind": 1}, box.diff())

    def test_containers_meet_on_a_network(self) -> None:
        network = self.client.networks.create("own")
        self.addCleanup(network.remove)
        box = self.idle("box")
        network.connect(box, aliases=["db"])
        self.client.containers.run("busybox", "ping -c 1 db", network="own", remove=True)
        network.reload()
        self.assertEqual(network.containers, [box])
        network.disconnect(box)
        network.reload()
        self.assertEqual(network.containers, [])

    def test_a_volume_outlives_its_container(self) -> None:
        self.addCleanup(self.client.volumes.create("data").remove)
        run = self.client.containers.run
        run("busybox", "touch /v/kept", volumes={"data": {"bind": "/v"}}, remove=True)
        self.assertEqual(run("busybox", "ls /v", volumes=["data:/v:ro"], remove=True), b"kept\n")


if __name__ == "__main__":
    unittest.main()
