"""Tests of how a host finds its node by name or by address, in the agent and in the commands."""

import errno
import socket
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.comm.keys import generate
from agent.config.load import parse
from agent.config.local_node import local_node, local_voter
from agent.daemon import main as daemon
from agent.system import hostname
from recovery_kits.registry import kits

EC2_NAME = "ip-10-0-3-4.ap-northeast-1.compute.internal"
CONFIG = """
[cluster]
name = "test"
key_file = "{key}"
quorum = "none"
workers = ["w"]
[comm_path.first]
priority = 1
a = "192.0.2.1"
b = "192.0.2.2"
w = "192.0.2.3"
[comm_path.second]
priority = 2
a = "198.51.100.1"
b = "198.51.100.2"
w = "198.51.100.3"
[hierarchy.app]
nodes = ["a", "b"]
[hierarchy.app.resource.vip]
kit = "ip"
address = "203.0.113.1/32"
device = "eth0"
"""


@pytest.fixture
def addresses(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Give the host EC2's name, and return the set of its addresses, which is empty at first."""
    local: set[str] = set()
    monkeypatch.setattr(socket, "gethostname", lambda: EC2_NAME)
    monkeypatch.setattr(hostname, "is_local", lambda address: str(address) in local)
    return local


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Write a configuration and its key, and return the configuration's path."""
    generate(tmp_path / "key")
    (tmp_path / "cluster.toml").write_text(CONFIG.format(key=tmp_path / "key"))
    return tmp_path / "cluster.toml"


@pytest.mark.parametrize(
    ("local", "node"),
    [
        ({"192.0.2.1", "198.51.100.1"}, "a"),
        ({"198.51.100.2", "203.0.113.1"}, "b"),
        ({"192.0.2.3"}, "w"),
        ({"192.0.2.1", "198.51.100.2"}, None),
        ({"192.0.2.1", "198.51.100.3"}, None),
        ({"203.0.113.1"}, None),
    ],
)
def test_addresses_identify_exactly_one_node(
    file: Path, addresses: set[str], local: set[str], node: str | None
) -> None:
    addresses |= local
    config = parse(file.read_text(), file, kits())
    assert local_node(config, None) == node
    assert local_voter(config, None) == (None if node == "w" else node)


def test_names_take_precedence_over_addresses(
    file: Path, addresses: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses.add("192.0.2.2")
    config = parse(file.read_text(), file, kits())
    assert [local_node(config, wanted) for wanted in ("a", "typo")] == ["a", None]
    for name in ("a", "w"):
        monkeypatch.setattr(socket, "gethostname", lambda name=name: f"{name}.example.com")
        assert local_node(config, None) == name


def test_virtual_ip_on_a_grandfathered_comm_path_identifies_no_node(file: Path, addresses: set[str]) -> None:
    addresses.add("203.0.113.1")
    config = parse(file.read_text().replace("192.0.2.1", "203.0.113.1"), file, kits(), None)
    assert local_node(config, None) is None


def test_address_that_cannot_be_checked_identifies_no_node(
    file: Path, addresses: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_local(address: object) -> bool:
        if str(address) != "192.0.2.1":
            raise OSError(errno.EMFILE, "Too many open files")
        return True

    monkeypatch.setattr(hostname, "is_local", is_local)
    assert local_node(parse(file.read_text(), file, kits()), None) is None


def test_agent_starts_by_address_but_its_clone_does_not_become_another_node(
    file: Path, addresses: set[str], tmp_path: Path
) -> None:
    state = tmp_path / "state"
    state.mkdir()

    def start(node: str | None = None) -> str:
        daemon.prepare(file, node, state, tmp_path / "run")
        return (state / "node-name").read_text().strip()

    with pytest.raises(daemon.StartupError, match="addresses do not identify exactly one node"):
        start()
    addresses.add("192.0.2.1")
    assert start() == start() == "a"
    addresses ^= {"192.0.2.1", "192.0.2.2"}
    with pytest.raises(daemon.StartupError, match=r"belongs to node a, but .* an address of node b"):
        start()
    assert start("b") == start() == "b"


def test_check_finds_its_node_by_address(
    file: Path, addresses: set[str], capsys: pytest.CaptureFixture[str]
) -> None:
    addresses.add("192.0.2.2")
    main(["check", str(file)])
    assert capsys.readouterr().out.splitlines()[-1].startswith("b: ")
