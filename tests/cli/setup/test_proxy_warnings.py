"""Tests that `kage doctor` warns about load balancers that are behind an untrusted proxy."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from tests.api.example_reports import status
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import balancer_details, with_balancer
from tests.cli.conftest import Kage
from tests.kits.haproxy.test_toml import WEB

pytestmark = pytest.mark.slow

BEHIND_ELB = f'{WEB}[hierarchy.web.resource.elb]\nkit = "lb-health"\nport = 8081\ndepends_on = ["lb-web"]\n'


def with_setting(key: str) -> str:
    return BEHIND_ELB.replace("[pool.shop]", f'{key} = ["10.0.1.0/24"]\n[pool.shop]')


# Each case has the configuration, the owner's observation and a part of the warning.
CASES = {
    "observed": (WEB, "10.0.1.5", "X-Forwarded-For, last from 10.0.1.5"),
    "ELB without traffic": (BEHIND_ELB, None, "because of the resource elb"),
    "no evidence": (WEB, None, ""),
    "ELB that adds no header": (BEHIND_ELB, "", ""),
    "trusted": (with_setting("trusted_proxies"), None, ""),
    "PROXY protocol": (with_setting("proxy_protocol_from"), None, ""),
    "TCP": (BEHIND_ELB.replace("[pool.shop]", '[pool.shop]\nprotocol = "tcp"'), None, ""),
}


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a configuration file, and disable the other checks of `kage doctor`."""
    monkeypatch.setattr("agent.cli.setup.doctor.run_host_checks", AsyncMock(return_value=([], [])))
    monkeypatch.setattr("agent.cli.setup.doctor.run_checks", AsyncMock(return_value=[]))
    return tmp_path / "cluster.toml"


@pytest.mark.parametrize("case", CASES)
def test_doctor_warns_only_with_evidence(
    *,
    case: str,
    kage: Kage,
    agent: FakeAgent,
    file: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text, source, expected = CASES[case]
    file.write_text(text)
    monkeypatch.setattr("tests.api.fake_agent.TEXT", text)
    agent.statuses = [with_balancer(status())]
    details = kit_details(**balancer_details(), untrusted_proxy=source, others=[{"pool": "images"}])
    agent.details = {"db-01": details, "db-02": kit_details(**balancer_details())}
    assert kage("doctor", str(file), "--node", "db-01") == 0
    output = capsys.readouterr().out
    assert expected in output
    assert output.count("in trusted_proxies") == bool(expected)


def test_doctor_warns_without_agent_until_environment_names_proxy(
    kage: Kage, file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file.write_text(BEHIND_ELB)
    for networks in ("", "10.0.1.0/24"):
        monkeypatch.setenv("KAGE_TRUSTED_PROXIES", networks)
        assert kage("doctor", str(file), "--node", "db-01") == 0
        assert ("warning  trusted-proxies: lb-web" in capsys.readouterr().out) == (not networks)
