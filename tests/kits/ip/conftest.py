"""Harness for the `ip` kit: a veth pair in a private network namespace, and fakes of the netlink layer."""

import asyncio
import ctypes
import json
import subprocess
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import Any

import pytest

from recovery_kits.ip import IpKit
from recovery_kits.ip.kit import IpParameters
from recovery_kits.ip.links import Address, AddressAssignment, AddressView, Links, LinkState
from recovery_kits.testing import tools
from tests.kits.aws_harness import no_command
from tests.support.capabilities import NAMESPACES, ROOT, require
from tests.support.waiting import wait_until

V4, V6 = ip_interface("10.1.0.10/32"), ip_interface("fd00:1::10/128")
SET_UP = """
ip link set lo up
ip link add v0 type veth peer name v1
ip link set v0 up
ip link set v1 up
"""


@dataclass
class NetworkNamespace:
    """A network namespace with the veth pair v0 and v1, and helpers that run code inside it."""

    pid: int

    def run_action[T](self, action: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run an async action to completion inside the namespace. Threads that it starts inherit the
        namespace.
        """
        return in_namespace(self.pid, lambda: asyncio.run(action()))

    def sh(self, script: str) -> str:
        """Run a shell script synchronously inside the namespace and return its stdout."""
        enter = ["nsenter", f"--target={self.pid}", "--net", "--"]
        done = subprocess.run(
            [*enter, "sh", "-ec", script], check=True, capture_output=True, text=True, timeout=30
        )
        return done.stdout

    def wait_for_link(self, state: str, device: str = "v0") -> None:
        """Wait for the device's operational state, which the kernel updates asynchronously after its peer
        changes.
        """
        wait_until(lambda: json.loads(self.sh(f"ip -json link show dev {device}"))[0]["operstate"] == state)

    def addresses(self, device: str = "v0") -> list[str]:
        """Return the addresses on a device, except for link-local addresses."""
        (link,) = json.loads(self.sh(f"ip -json address show dev {device}"))
        held = [f"{entry['local']}/{entry['prefixlen']}" for entry in link["addr_info"]]
        return [entry for entry in held if not entry.startswith("fe80")]


@pytest.fixture
def inside(monkeypatch: pytest.MonkeyPatch) -> Iterator[NetworkNamespace]:
    """Yield a temporary network namespace.

    The kit's netlink timeouts are raised, because the kernel may be busy with the namespaces of other tests.
    """
    monkeypatch.setattr("recovery_kits.ip.kit.NETLINK_TIMEOUT_S", 30.0)
    monkeypatch.setattr("recovery_kits.linux.connections.RESET_TIMEOUT_S", 30.0)
    with network_namespace() as world:
        world.sh(SET_UP)
        for device in ("v0", "v1"):
            world.wait_for_link("UP", device)
        yield world


@contextmanager
def network_namespace() -> Iterator[NetworkNamespace]:
    """Create an empty network namespace for the duration of the block, or skip the test."""
    require(ROOT, NAMESPACES)  # A thread cannot enter a user namespace.
    with subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "echo; exec sleep 600"], stdout=subprocess.PIPE
    ) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"\n"
            yield NetworkNamespace(holder.pid)
        finally:
            holder.kill()


class FaultyLinks(Links):
    """The real `Links`, except that call number `at` (from 0) raises `fault`, before or after it takes
    effect.
    """

    def __init__(self, at: int, fault: BaseException, *, after: bool) -> None:
        self._at, self._fault, self._after = at, fault, after
        self.count = 0

    def view(self, address: Address, device: str) -> AddressView:
        return self._do(lambda: Links.view(self, address, device))

    def add(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        self._do(lambda: Links.add(self, address, device))

    def delete(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        self._do(lambda: Links.delete(self, address, device))

    def _do[T](self, work: Callable[[], T]) -> T:
        number, self.count = self.count, self.count + 1
        if number == self._at and not self._after:
            raise self._fault
        done = work()
        if number == self._at:
            raise self._fault
        return done


class FakeLinks(Links):
    """A fake `Links` in which v0 is up and the address is assigned as `holder` describes. It records
    changes.
    """

    def __init__(self, holder: AddressAssignment) -> None:
        self.holder, self.changes = holder, list[str]()

    def view(self, address: Address, device: str) -> AddressView:
        return AddressView({"v0": LinkState(2, "02:00:00:00:00:01", up=True)}, [self.holder])

    def add(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        self.changes.append(f"add {address} {device}")

    def delete(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        self.changes.append(f"delete {address} {device}")


def kit(
    address: IPv4Interface | IPv6Interface = V4,
    device: str = "v0",
    *,
    announced: bool = False,
    links: Links | None = None,
    notices: list[str] | None = None,
) -> IpKit:
    """Create an `ip` kit, by default for an IPv4 address on v0. Its notices are appended to `notices`, if
    given.
    """
    parameters = IpParameters(address=address, device=device, announce=announced)
    kit_tools = replace(tools(no_command), tell=[].append if notices is None else notices.append)
    return IpKit(parameters, kit_tools, links=links)


def in_namespace[T](pid: int, body: Callable[[], T]) -> T:
    """Call `body` in a new thread that has entered the network namespace of `pid`, and return its result."""
    done: Future[T] = Future()

    def enter() -> None:
        with Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
            assert ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0x40000000) == 0
        try:
            done.set_result(body())
        except BaseException as error:  # noqa: BLE001 (re-raised in the calling thread)
            done.set_exception(error)

    threading.Thread(target=enter).start()
    return done.result(60)
