"""Tests that the operator can read HAProxy's error about a raw line, which the agents report masked."""

import asyncio
from pathlib import Path

import pytest

from agent.api.client import AgentClient
from agent.api.reports import ChangeReport
from agent.cli.common.unmasking import MASKED_NOTE, unmask_rejection
from agent.cli.main import main
from agent.config.load import parse
from agent.config.redaction import redact
from agent.core.ids import NodeId
from agent.executor.factory import KitFactory
from agent.executor.starts.preflight import preflight_problems
from recovery_kits.registry import kits
from tests.api.example_reports import status
from tests.support.capabilities import ROOT, program, require

CONFIG = """
[cluster]
name = "shop"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"
[comm_path.one]
priority = 1
db-01 = "127.0.0.1"
db-02 = "127.0.0.2"
[hierarchy.web]
nodes = ["db-01", "db-02"]
[hierarchy.web.resource.lb]
kit = "haproxy"
listen = ["127.0.0.1:18480"]
pool = "shop"
raw = ["frontend: http-response set-heder X DENY"]
[pool.shop]
members = ["127.0.0.1:18481"]
"""


def _masked_rejection(file: Path) -> str:
    config = parse(CONFIG, file, kits())
    factory = KitFactory(NodeId("db-01"), config, file.parent)
    try:
        made = factory.make(config)
        return redact(
            "\n".join(
                problem.text for problem in asyncio.run(preflight_problems(config.cluster, made, made, ()))
            ),
            config.secrets,
        )
    finally:
        factory.close()


def test_apply_and_check_show_the_words_that_the_agent_masks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    require(ROOT, program("haproxy"))
    file = tmp_path / "new.toml"
    file.write_text(CONFIG)
    masked = _masked_rejection(file)
    assert "but got '(hidden)'" in masked
    report = ChangeReport(accepted=False, outcome="rejected", text=masked)
    monkeypatch.setattr(AgentClient, "apply_config", lambda *_, **__: report)
    socket = ["--socket", f"{tmp_path}/none"]
    assert main(["check", str(file), "--node", "db-01", *socket]) == 1
    checked = capsys.readouterr().out
    monkeypatch.setattr(AgentClient, "status", lambda *_: status())
    assert main(["config", "apply", str(file), *socket]) == 1
    for output in (checked, capsys.readouterr().err):
        assert "'http-response' expects" in output
        assert "but got 'set-heder'" in output
        assert "(hidden)" not in output


def test_error_that_this_host_cannot_reproduce_says_how_to_see_it() -> None:
    rejection = "db-02: lb: cannot read (hidden)"
    assert unmask_rejection(rejection, CONFIG, "new.toml", "other") == f"{rejection}\n{MASKED_NOTE}"
