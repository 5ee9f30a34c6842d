"""Two devices joined by a cable, in a network namespace, and kits on them."""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import subprocess
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import Any, TypeVar

import pytest

from recovery_kits.ip import IpKit
from recovery_kits.ip.kit import IpParameters
from recovery_kits.ip.links import Address, AddressPlace, AddressView, Links, LinkState
from recovery_kits.testing import tools
from tests.kits.acting import no_command
from tests.support.waiting import wait_until

T = TypeVar("T")
V4, V6 = ip_interface("10.1.0.10/32"), ip_interface("fd00:1::10/128")
SET_UP = """
ip link set lo up
ip link add v0 type veth peer name v1
ip link set v0 up
ip link set v1 up
"""


@dataclass
class Inside:
    """A network namespace with v0 and v1, the ends of one cable, and how to act in it."""

    pid: int

    def do(self, action: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run it to its end in a thread that has entered the namespace, as those that it begins have."""
        return in_namespace(self.pid, lambda: asyncio.run(action()))

    def sh(self, script: str) -> str:
        """Run a shell script inside, now."""
        enter = ["nsenter", f"--target={self.pid}", "--net", "--"]
        done = subprocess.run(
            [*enter, "sh", "-ec", script], check=True, capture_output=True, text=True, timeout=30
        )
        return done.stdout

    def until_link(self, state: str, device: str = "v0") -> None:
        """The kernel notices later, in a thread of its own, that the other end went up or down."""
        wait_until(lambda: json.loads(self.sh(f"ip -json link show dev {device}"))[0]["operstate"] == state)

    def addresses(self, device: str = "v0") -> list[str]:
        """The addresses on a device, without link-local ones."""
        (link,) = json.loads(self.sh(f"ip -json address show dev {device}"))
        held = [f"{one['local']}/{one['prefixlen']}" for one in link["addr_info"]]
        return [one for one in held if not one.startswith("fe80")]


@pytest.fixture
def inside(monkeypatch: pytest.MonkeyPatch) -> Iterator[Inside]:
    """A namespace that goes away with the test; the kernel may be busy with those of other tests."""
    monkeypatch.setattr("recovery_kits.ip.kit.LIMIT_S", 30.0)
    if os.geteuid() != 0:
        pytest.skip("a thread of this process has to enter the namespace: run as root")
    with subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "echo; exec sleep 600"], stdout=subprocess.PIPE
    ) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"\n"
            world = Inside(holder.pid)
            world.sh(SET_UP)
            for device in ("v0", "v1"):
                world.until_link("UP", device)
            yield world
        finally:
            holder.kill()


class Broken(Links):
    """The kernel's, whose call number `at` (from 0) raises `fault`, before or after it has worked."""

    def __init__(self, at: int, fault: BaseException, *, after: bool) -> None:
        self._at, self._fault, self._after = at, fault, after
        self.count = 0

    def view(self, address: Address, device: str) -> AddressView:
        return self._do(lambda: Links.view(self, address, device))

    def add(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        self._do(lambda: Links.add(self, address, device))

    def delete(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        self._do(lambda: Links.delete(self, address, device))

    def _do(self, work: Callable[[], T]) -> T:
        number, self.count = self.count, self.count + 1
        if number == self._at and not self._after:
            raise self._fault
        done = work()
        if number == self._at:
            raise self._fault
        return done


class Shown(Links):
    """A node of which all is known: v0 is up and has the address so; what is changed is written down."""

    def __init__(self, holder: AddressPlace) -> None:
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
    told: list[str] | None = None,
) -> IpKit:
    """The kit for an address on v0."""
    parameters = IpParameters(address=address, device=device, announce=announced)
    heard = replace(tools(no_command), tell=[].append if told is None else told.append)
    return IpKit(parameters, heard, links=links)


def in_namespace(pid: int, body: Callable[[], T]) -> T:
    """Run it in a thread that enters the network namespace and ends there."""
    done: Future[T] = Future()

    def enter() -> None:
        with Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
            assert ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0x40000000) == 0
        try:
            done.set_result(body())
        except BaseException as error:  # noqa: BLE001 (handed to whoever waits)
            done.set_exception(error)

    threading.Thread(target=enter).start()
    return done.result(60)
