"""Tests that `kage upgrade` and `kage doctor` warn about load balancers that an upgrade affects."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec import structs

from tests.api.example_reports import status
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import balancer_details, with_balancer
from tests.cli.conftest import Kage
from tests.kits.haproxy.test_toml import WEB
from tests.machines.settings import Settings, overlay

pytestmark = pytest.mark.slow

BEHIND_ELB = f'{WEB}[hierarchy.web.resource.elb]\nkit = "lb-health"\nport = 8081\ndepends_on = ["lb-web"]\n'


def with_setting(key: str) -> str:
    return BEHIND_ELB.replace("[pool.shop]", f'{key} = ["10.0.1.0/24"]\n[pool.shop]')


# Each case has the configuration, the owner's observation, the agents' version and a part of the warning.
CASES = {
    "observed": (WEB, "10.0.1.5", "0.4.0", "X-Forwarded-For, last from 10.0.1.5"),
    "ELB without traffic": (BEHIND_ELB, None, "0.3.0", "because of the resource elb"),
    "no evidence": (WEB, None, "0.1.dev1500+g6b329d11", ""),
    "ELB that adds no header": (BEHIND_ELB, "", "0.4.0", ""),
    "trusted": (with_setting("trusted_proxies"), None, "0.3.0", ""),
    "PROXY protocol": (with_setting("proxy_protocol_from"), None, "0.3.0", ""),
    "TCP": (BEHIND_ELB.replace("[pool.shop]", '[pool.shop]\nprotocol = "tcp"'), None, "0.2.0", ""),
}


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a configuration file, and disable the other checks of `kage doctor`."""
    monkeypatch.setattr("agent.cli.setup.doctor.run_host_checks", AsyncMock(return_value=([], [])))
    monkeypatch.setattr("agent.cli.setup.doctor.run_checks", AsyncMock(return_value=[]))
    return tmp_path / "cluster.toml"


@pytest.mark.parametrize("case", CASES)
def test_both_commands_warn_only_with_evidence(
    *,
    case: str,
    kage: Kage,
    agent: FakeAgent,
    file: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text, source, version, expected = CASES[case]
    file.write_text(text)
    monkeypatch.setattr("tests.api.fake_agent.TEXT", text)
    nodes = [structs.replace(node, version=version) for node in status().nodes]
    agent.statuses = [structs.replace(with_balancer(status()), nodes=nodes)]
    details = kit_details(**balancer_details(), untrusted_proxy=source, others=[{"pool": "images"}])
    agent.details = {"db-01": details, "db-02": kit_details(**balancer_details())}
    for command in (("upgrade", "--plan"), ("doctor", str(file), "--node", "db-01")):
        assert kage(*command) == 0
        output = capsys.readouterr().out
        assert expected in output
        assert output.count("in trusted_proxies") == bool(expected)
    assert kage("upgrade", "--plan", "--json") == 0
    captured = capsys.readouterr()
    assert len(json.loads(captured.out)) == len(nodes)
    assert expected in captured.err


def test_doctor_warns_without_agent_until_environment_names_proxy(
    kage: Kage, file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file.write_text(BEHIND_ELB)
    for networks in ("", "10.0.1.0/24"):
        monkeypatch.setenv("KAGE_TRUSTED_PROXIES", networks)
        assert kage("doctor", str(file), "--node", "db-01") == 0
        assert ("warning  trusted-proxies: lb-web" in capsys.readouterr().out) == (not networks)


RULE = {"rule.closed": {"response": "sorry", "balancers": ["lb-web"]}}
TCP = {"pool.shop.protocol": "tcp"}
POLICY = {
    "cluster.workers": ["app-01"],
    "comm_path.eni-0.app-01": "10.0.3.21",
    "pool.shop": {"nodes": ["app-01"], "port": 8080},
    "pool.shop.resource.shop-app": {"kit": "systemd", "unit": "shop.service"},
    "health.slow": {"applies_to": ["shop"], "slower_than": "1s", "mode": "automatic"},
}
RELEASED = "0.1.dev1500+g6b329d11"


@pytest.mark.parametrize(
    ("changes", "version", "expected"),
    [
        (RULE | TCP, RELEASED, (1, 0)),
        (RULE | TCP, "0.4.0", (0, 0)),
        (RULE, RELEASED, (0, 0)),
        (POLICY, RELEASED, (0, 1)),
        (POLICY | {"health.slow.mode": "monitor"}, RELEASED, (0, 0)),
        (POLICY | {"health.slow.applies_to": ["web"]}, RELEASED, (0, 0)),
    ],
)
def test_both_commands_warn_of_settings_that_the_upgrade_activates(
    *,
    changes: Settings,
    version: str,
    expected: tuple[int, int],
    kage: Kage,
    agent: FakeAgent,
    file: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    file.write_text(text := overlay(WEB, changes))
    monkeypatch.setattr("tests.api.fake_agent.TEXT", text)
    first, second = status().nodes
    nodes = [structs.replace(first, version="0.4.0"), structs.replace(second, version=version)]
    agent.statuses = [structs.replace(with_balancer(status()), nodes=nodes)]
    for command in (("upgrade", "--plan"), ("doctor", str(file), "--node", "db-01")):
        assert kage(*command) == 0
        output = capsys.readouterr().out
        assert (output.count("the rule closed names"), output.count("the health policy slow may")) == expected
