"""Tests that a configuration change is rejected only for the exposed secret files that it adds."""

from pathlib import Path

from agent.config.load import parse
from agent.config.model import Config
from agent.fencing.secretfiles import newly_exposed_secrets
from recovery_kits.registry import kits

CLUSTER = """
[cluster]
name = "example"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"

[comm_path.eth0]
priority = 1
db-01 = "192.0.2.1"
db-02 = "192.0.2.2"

[fencing.level.ipmi]
priority = 1
kind = "agent"
agent = "fence_ipmilan"
secrets = {secrets}
node.db-01.options = ["ip=192.0.2.11"]
node.db-02.options = ["ip=192.0.2.12"]
"""
EC2_LEVEL = """
[fencing.level.ec2]
priority = 2
kind = "ec2"
node.db-01.instance = "i-0aaaaaaaaaaaaaaaa"
node.db-02.instance = "i-0123456789abcdef0"
"""


def configure(directory: Path, more: str = "", **modes: int) -> Config:
    """Create a secret file with each name and mode, and return a configuration that uses them all."""
    for name, mode in modes.items():
        (directory / name).touch()
        (directory / name).chmod(mode)
    secrets = [f"{name}={directory / name}" for name in modes]
    return parse(CLUSTER.format(secrets=secrets) + more, directory / "cluster.toml", kits())


def exposed_keys(new: Config, before: Config | None) -> list[str]:
    return [problem.partition(":")[0] for problem in newly_exposed_secrets(new, before)]


def test_exposed_secret_of_active_configuration_is_grandfathered(tmp_path: Path) -> None:
    active = configure(tmp_path, password=0o644)
    changed = configure(tmp_path, password=0o644, token=0o640, passphrase=0o600)
    assert exposed_keys(active, None) == ["password"]
    assert exposed_keys(active, active) == []
    assert exposed_keys(changed, active) == ["token"]


def test_secrets_are_checked_in_configuration_with_ec2_level(tmp_path: Path) -> None:
    assert exposed_keys(configure(tmp_path, EC2_LEVEL, password=0o644), None) == ["password"]
