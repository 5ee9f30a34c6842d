"""Tests that `kage ready --accept` points out an entry that matches nothing."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.cli.common.config_files import StandbyFile
from agent.cli.main import main
from agent.cli.operate import ready_files
from agent.services.config_files.messages import Difference, FileState
from tests.api.example_reports import hierarchy, status


@pytest.mark.parametrize(
    ("entry", "warning"),
    [
        ("app.conf", ""),
        ("app.conf:Server_ID", ""),
        ("**", ""),
        ("standby.d", ""),
        ("standby.d/extra.conf", ""),
        ("app.cnof", "app.cnof does not exist on this node"),
        ("app.cnof:server-id", "app.cnof does not exist on this node"),
        ("app.conf:sever-id", "app.conf does not set sever-id on this node"),
    ],
)
def test_accept_stores_any_entry_but_warns_if_it_matches_nothing(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    entry: str,
    warning: str,
) -> None:
    (tmp_path / "app.conf").write_text("server-id = 1\nport = 80")
    client, apply = Mock(), Mock(return_value=0)
    client.status.return_value = status(hierarchy())
    client.config().text = "[hierarchy.groupware]\n"
    extra = StandbyFile(
        "groupware", "db-02", Difference(f"{tmp_path}/standby.d/extra.conf", None, FileState())
    )
    monkeypatch.setattr(ready_files, "AgentClient", lambda _socket: client)
    monkeypatch.setattr(ready_files, "find_differences", lambda *_: ([extra], []))
    monkeypatch.setattr("agent.cli.setup.config.apply_config_text", apply)
    assert main(["ready", "--accept", f"{tmp_path}/{entry}"]) == 0
    assert f'"{tmp_path}/{entry}"' in apply.call_args.args[1]
    errors = capsys.readouterr().err
    assert warning in errors if warning else not errors
