"""Tests which packets count as an answer to a remote client, with two network namespaces."""

import socket
from contextlib import ExitStack, closing
from ipaddress import ip_address

import pytest

from recovery_kits.linux.answer_watch import AnswerWatch
from tests.kits.ip.conftest import in_namespace, network_namespace

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("prefix", "suffix"), [("10.1.0.", "/24"), ("fd00::", "/64 nodad")])
def test_only_data_from_the_endpoint_to_a_remote_client_counts(prefix, suffix):
    vip, own, prober, client = (f"{prefix}{number}" for number in range(1, 5))
    family = socket.AF_INET6 if ":" in prefix else socket.AF_INET

    def exchange(origin, source, endpoint, answer=b"answer"):
        with (
            in_namespace(node.pid, lambda: socket.create_server(endpoint, family=family)) as server,
            in_namespace(origin.pid, lambda: socket.create_connection(endpoint, 60, (source, 0))) as caller,
            server.accept()[0] as accepted,
        ):
            caller.sendall(b"request")
            assert accepted.recv(100) == b"request"
            accepted.sendall(answer)
            accepted.shutdown(socket.SHUT_WR)
            assert caller.recv(100) == answer
        return watch.has_answered()

    with network_namespace() as node, network_namespace() as other, ExitStack() as scope:
        node.sh(f"ip link set lo up; ip link add v0 up type veth peer name v0 netns {other.pid}")
        other.sh("ip link set v0 up")
        for host, address in ((node, vip), (node, own), (other, prober), (other, client)):
            host.sh(f"ip address add {address}{suffix} dev v0")
            host.wait_for_link("UP")
        ignored = map(ip_address, ("10.2.0.4", "fd01::4", prober))
        watch = scope.enter_context(closing(in_namespace(node.pid, lambda: AnswerWatch(vip, 80, ignored))))
        assert not exchange(other, prober, (vip, 80))
        assert not exchange(node, own, (vip, 80))
        assert not exchange(other, client, (own, 80))
        assert not exchange(other, client, (vip, 81))
        assert not exchange(other, client, (vip, 80), answer=b"")
        assert exchange(other, client, (vip, 80))
        assert watch.has_answered()
