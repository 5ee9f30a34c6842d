"""Tests for the steps that install and enable the systemd units. `systemctl` is never run."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from agent.config.load import parse
from agent.config.model import Config
from agent.guided.conventions import NewCluster, render_config
from agent.provision import units
from recovery_kits.registry import kits


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    """Move the host's paths into `tmp_path`, and return a configuration with the default watchdog there."""
    monkeypatch.setattr(units, "systemctl", lambda *_: None)
    monkeypatch.setattr(units, "PROVIDED_UNIT_DIRS", (tmp_path,))
    for name in ("LOCAL_LIB", "SOFTDOG_MODULE", "WATCHDOG_DEVICE"):
        monkeypatch.setattr(units, name, tmp_path / name)
    nodes = {"a": ip_address("10.0.0.1"), "b": ip_address("10.0.0.2")}
    cluster = NewCluster(name="shop", nodes=nodes, watchdog=tmp_path / "WATCHDOG_DEVICE")
    return parse(render_config(cluster), tmp_path / "cluster.toml", kits())


def test_units_name_only_this_installation() -> None:
    text = "".join(units.render_units(["/my env/100%/kage"]).values())
    assert '\nExecStart="/my env/100%%/kage" agent\n' in text
    assert '\nExecStop=-"/my env/100%%/kage" leave ' in text
    assert "/usr/bin/kage" not in text
    assert "/usr/lib/kagemusha" not in text


def test_units_are_installed_once_and_again_after_kage_has_moved(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = units.host_steps(config, "")[0]
    assert not step.done
    step.apply()
    assert units.host_steps(config, "")[0].done
    monkeypatch.setattr(units, "kage_command", lambda: ["/moved/kage"])
    assert not units.host_steps(config, "")[0].done


@pytest.mark.parametrize(
    ("existing", "is_needed"),
    [((), True), (("WATCHDOG_DEVICE",), False), (("WATCHDOG_DEVICE", "SOFTDOG_MODULE"), True)],
)
def test_packaged_host_needs_only_softdog_unless_it_has_a_hardware_watchdog(
    config: Config, tmp_path: Path, existing: tuple[str, ...], is_needed: bool
) -> None:
    for name in (units.AGENT_UNIT, *existing):
        (tmp_path / name).touch()
    assert [units.SOFTDOG_UNIT in step.summary for step in units.host_steps(config, "")] == [True] * is_needed
