"""Harness for the `eni` kit: a network interface, and a fake /sys and ip(8) for each node."""

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from recovery_kits.contract import ALWAYS, Authority, CommandFailed
from recovery_kits.eni import EniKit, EniParameters
from tests.kits.attachment.harness import FakeAttachable, Zone

UP, DOWN = "0x1003", "0x1002"  # /sys/class/net/*/flags


def make_link(root: Path, name: str, mac: str, flags: str = DOWN, *, real: bool = True) -> Path:
    """Create a network device in the fake /sys under `root`. With `real=False` it is a bridge or a VLAN."""
    folder = root / "sys/class/net" / name
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "address").write_text(f"{mac}\n")
    (folder / "flags").write_text(f"{flags}\n")
    if real:
        (folder / "device").mkdir(exist_ok=True)
    return folder


class FakeIp:
    """A fake ip(8) that applies `ip link set dev NAME up|down` to one node's fake /sys.

    If `fails` is set, each call raises it. If `idle` is set, each call succeeds without changing anything.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self.calls: list[str] = []
        self.fails: CommandFailed | None = None
        self.idle = False

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        assert argv[:4] == ("ip", "link", "set", "dev")
        name, state = argv[4:]
        self.calls.append(f"{name} {state}")
        if self.fails:
            raise self.fails
        if not self.idle:
            flags = UP if state == "up" else DOWN
            (self._root / "sys/class/net" / name / "flags").write_text(f"{flags}\n")
        return ""


class FakeInterface(FakeAttachable):
    """An elastic network interface in the fake AWS, which appears as eth2 on each node."""

    key, describe_operation = "interface", "DescribeNetworkInterfaces"
    attach_operation, detach_operation = "AttachNetworkInterface", "DetachNetworkInterface"
    response_key, state, missing_id = "NetworkInterfaces", "Status", "eni-0123456789abcdef0"
    detach_command = "aws ec2 detach-network-interface --attachment-id eni-attach-"
    multi_zone_kit, program, retain_command_suffix = "route", "ip", ",DeleteOnTermination=false"
    name = "eth2"

    def __init__(self, zone: Zone, folder: Path) -> None:
        super().__init__(zone, folder)
        with zone.ec2_client() as client:
            created = client.create_network_interface(SubnetId=zone.world.subnets["db-01-1"])[
                "NetworkInterface"
            ]
        self.id, self.mac = created["NetworkInterfaceId"], created["MacAddress"]
        self.ip = {node: FakeIp(self.root(node)) for node in ("db-01", "db-03")}
        for node in self.ip:
            self.show(node)

    def show(self, node: str, flags: str = DOWN) -> None:
        """Create eth2 in the node's /sys with the given link flags."""
        make_link(self.root(node), "eth2", self.mac, flags)

    def serve(self, node: str) -> None:
        """Create eth2 in the node's /sys with its link up."""
        self.show(node, UP)

    def command_count(self, node: str) -> int:
        """Return how many times the node's kit has run ip(8)."""
        return len(self.ip[node].calls)

    def hide(self, node: str) -> None:
        shutil.rmtree(self.root(node) / "sys/class/net/eth2")

    def is_up(self, node: str) -> bool:
        """Return whether eth2 is up on the node."""
        return (self.root(node) / "sys/class/net/eth2/flags").read_text() == f"{UP}\n"

    def attach(self, node: str, index: int = 2) -> None:
        with self.zone.ec2_client() as client:
            client.attach_network_interface(
                NetworkInterfaceId=self.id, InstanceId=self.zone.instances[node], DeviceIndex=index
            )

    def attachment(self, description: dict[str, Any]) -> dict[str, Any]:
        return description.get("Attachment", {})  # type: ignore[no-any-return]

    def missing_device_message(self, node: str) -> str:
        return f"no network device has the MAC address {self.mac}"

    def kit(self, node: str, *, authority: Authority = ALWAYS, in_zone: str = "a", **changes: Any) -> EniKit:
        defaults: dict[str, Any] = {
            "interface": self.id,
            "mac": self.mac,
            "device_index": 2,
            "wait_ms": 60_000,
        }
        tools = self.zone.tools(node, self.ip[node], authority, in_zone)
        return EniKit(EniParameters(**(defaults | changes)), tools, root=self.root(node))
