"""Tests that `kage ready --accept` points out an entry that matches nothing."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.api.requests.files import Change, Difference, FileReport, FileState
from agent.cli.main import main
from agent.cli.operate import ready_files
from agent.terminal.config_files import StandbyFile
from tests.api.example_reports import hierarchy, status


@pytest.mark.parametrize(
    ("entry", "warning"),
    [
        ("app.conf", ""),
        ("app.conf:Server_ID", ""),
        ("**", ""),
        ("standby.d", ""),
        ("standby.d/extra.conf", ""),
        ("crontab", ""),
        ("cron", "cron does not exist on this node"),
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
    view = hierarchy()
    view.nodes["db-02"].shortfalls.append(f"the job in {tmp_path}/crontab names the data")
    client.status.return_value = status(view)
    client.config().text = "[hierarchy.groupware]\n"
    extra = StandbyFile(
        "groupware", "db-02", Difference(f"{tmp_path}/standby.d/extra.conf", None, FileState())
    )
    monkeypatch.setattr(ready_files, "AgentClient", lambda _socket: client)
    monkeypatch.setattr(ready_files, "find_differences", lambda *_: ([extra], []))
    monkeypatch.setattr("agent.cli.operate.ready_files.apply_config_text", apply)
    assert main(["ready", "--accept", f"{tmp_path}/{entry}"]) == 0
    assert f'"{tmp_path}/{entry}"' in apply.call_args.args[1]
    output, errors = capsys.readouterr()
    assert f"Added {tmp_path}/{entry} to `may_differ` of groupware" in output
    assert warning in errors if warning else not errors


def test_named_link_brings_its_private_key_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    key = FileState(digest="1", is_pem=True)
    link = Difference("/etc/acme/live/key.pem", FileState(link="../archive/key2.pem"), FileState(link="old"))
    targets = [Difference(f"/etc/acme/archive/{name}.pem", key, None) for name in ("key2", "other")]
    files = [StandbyFile("groupware", "db-02", item, is_surveyed=True) for item in (*targets, link)]
    client = Mock()
    client.status.return_value = status(hierarchy())
    client.files.return_value = FileReport()
    monkeypatch.setattr(ready_files, "AgentClient", lambda _socket: client)
    monkeypatch.setattr(ready_files, "find_differences", lambda *_: (files, []))
    assert main(["ready", "--copy", link.path, "--yes"]) == 0
    assert [call.args[1].difference for call in client.files.call_args_list] == [None, targets[0], link]


@pytest.mark.parametrize(
    ("source", "code", "actions"),
    [
        ([], 1, {"/etc/edited": "copy-untested"}),
        (["--from", "db-01"], 0, {"/etc/edited": "copy-untested", "/etc/newer": "overwrite"}),
        (["--from", "db-02"], 0, {"/etc/newer": "copy-back"}),
        (["--from", "db-09"], 2, {}),
    ],
)
def test_newer_file_of_a_standby_is_copied_only_in_a_named_direction(monkeypatch, source, code, actions):
    changes = {"/etc/edited": Change.OWNER, "/etc/newer": Change.FORMER_OWNER}
    differences = [Difference(path, FileState(digest="1"), FileState(digest="2")) for path in changes]
    client = Mock()
    client.status.return_value = status(hierarchy())
    client.files.return_value = FileReport(differences=differences, changes=changes)
    monkeypatch.setattr(ready_files, "AgentClient", lambda _socket: client)
    assert main(["ready", "--copy", *source, "--yes"]) == code
    requests = [call.args[1] for call in client.files.call_args_list]
    assert {request.difference.path: request.action for request in requests if request.difference} == actions


@pytest.mark.parametrize(
    ("result", "options", "is_copied"),
    [
        (FileReport(), [], True),
        (FileReport(obstacle="/etc/b newly names 10.0.1.4"), [], False),
        (FileReport(error="a node runs an earlier release"), [], False),
        (FileReport(obstacle="/etc/b newly names 10.0.1.4"), ["--force"], True),
    ],
)
def test_standby_gets_no_file_of_a_change_that_may_not_work_there(
    monkeypatch, capsys, result, options, is_copied
):
    differences = [Difference(path, FileState(digest="1"), None) for path in ("/etc/a", "/etc/b")]
    client = Mock()
    client.status.return_value = status(hierarchy())
    reports = {"compare": FileReport(differences=differences), "test": result, "copy-untested": FileReport()}
    client.files.side_effect = lambda _node, request: reports[request.action]
    monkeypatch.setattr(ready_files, "AgentClient", lambda _socket: client)
    assert main(["ready", "--copy", "--yes", *options]) == (0 if is_copied else 1)
    actions = [call.args[1].action for call in client.files.call_args_list]
    assert actions.count("copy-untested") == (2 if is_copied else 0)
    assert is_copied or (result.obstacle or result.error) in capsys.readouterr().err


def test_force_does_not_apply_to_an_accepted_difference():
    assert main(["ready", "--accept", "/etc/a", "--force"]) == 2


def test_named_direction_overrides_the_history_of_a_surveyed_file(monkeypatch):
    difference = Difference("/etc/other", FileState(digest="1"), FileState(digest="2"))
    client = Mock()
    client.status.return_value = status(hierarchy())
    client.files.return_value = FileReport(surveyed=[difference])
    monkeypatch.setattr(ready_files, "AgentClient", lambda _socket: client)
    assert main(["ready", "--copy", "/etc/other", "--from", "db-01", "--yes"]) == 0
    assert client.files.call_args.args[1].action == "overwrite"
