"""Tests that `kage notify test` and `kage check` detect broken notification destinations in advance."""

import asyncio
import json
import os
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.config.redaction import redact
from agent.notify.validation import findings
from tests.notify.destinations import HOOK, script
from tests.notify.servers import web_server
from tests.support.in_process_agent import read_config, write_config


def kage(path: Path, *argv: str) -> int:
    return main([*argv, "--config", str(path)])


def test_notify_test_sends_to_every_destination_ignoring_filters(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with web_server() as web:
        hook = HOOK.format(name="hook", port=web.port, limit="5s") + 'severity = "alarm"\n'
        path = write_config(tmp_path, more=hook + script(tmp_path, "bad", "echo no pager; exit 3"))
        assert kage(path, "notify", "test", "--node", "a") == 1
        lines = capsys.readouterr().out.splitlines()
        assert lines[0].startswith("hook (webhook): sent in ")
        assert lines[1] == f"bad (script): failed: {tmp_path}/bad exited with code 3: no pager"
        assert kage(path, "notify", "test", "hook", "--node", "a", "--json") == 0
        (report,) = json.loads(capsys.readouterr().out)
        assert (report["name"], report["sent"], report["why"]) == ("hook", True, "")
    first, second = (json.loads(each.body) for each in web.posts)
    assert first["kind"] == second["kind"] == "test"
    assert (first["node"], first["cluster"]) == ("a", "inside")
    assert not (tmp_path / "state").exists(), "it leaves no position behind"


def test_notify_test_includes_cloudwatch_destination(
    aws_server: object, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    region = '[aws]\nregion = "ap-northeast-1"\n'
    path = write_config(tmp_path, more=f'{region}[notify.figures]\nkind = "cloudwatch"\n')
    assert kage(path, "notify", "test") == 0
    assert capsys.readouterr().out.startswith("figures (cloudwatch): sent in ")


def test_notify_test_reports_unknown_destination_and_invalid_configuration(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write_config(tmp_path, more=script(tmp_path, "ops"))
    assert kage(path, "notify", "test", "op") == 2
    assert 'unknown notification destination "op"' in (told := capsys.readouterr().err)
    assert "the configured destinations are ops" in told
    assert kage(write_config(tmp_path), "notify", "test") == 2
    assert "no notification destination is configured" in capsys.readouterr().err
    assert kage(write_config(tmp_path, more="[notify.ops]\n"), "notify", "test") == 2
    assert "notify.ops.kind: required key is missing" in capsys.readouterr().err


def destination_problems(path: Path) -> list[str]:
    return [each.problem for setup in read_config(path).notify for each in asyncio.run(findings(setup))]


def test_missing_or_insecure_destination_files_are_findings(tmp_path: Path, secret_file: Path) -> None:
    mail = '[notify.mail]\nkind = "smtp"\nhost = "mail"\nsender = "a@b"\nto = ["a@b"]\nuser = "a"\n'
    more = (
        f'{mail}password_file = "{secret_file}"\nca_file = "{tmp_path}/ca.pem"\n'
        f'[notify.hook]\nkind = "webhook"\nurl = "https://a.b"\nsecret_file = "{tmp_path}/none"\n'
        f'[notify.tell]\nkind = "script"\ncommand = ["{tmp_path}/tell"]\n'
    )
    path = write_config(tmp_path, more=more)
    assert destination_problems(path) == [
        f"cannot load CA certificates from {tmp_path}/ca.pem: No such file or directory",
        f"cannot open {tmp_path}/none: No such file or directory",
        f"{tmp_path}/tell does not exist or is not executable",
    ]
    secret_file.chmod(0o440)
    assert (
        destination_problems(path)[0]
        == f"{secret_file} has mode 0440, but a secret file must have mode 0400 or 0600"
    )


def test_valid_destination_files_yield_no_findings(tmp_path: Path, secret_file: Path) -> None:
    hook = f'[notify.hook]\nkind = "webhook"\nurl = "https://a.b"\nsecret_file = "{secret_file}"\n'
    assert destination_problems(write_config(tmp_path, more=hook + script(tmp_path, "ops"))) == []


def test_kage_check_reports_destination_findings(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = '[notify.tell]\nkind = "script"\ncommand = ["/nowhere/tell"]\n'
    assert kage(write_config(tmp_path, more=table), "check", "--node", "a") == 1
    assert (
        "finding: notify tell: /nowhere/tell does not exist or is not executable" in capsys.readouterr().out
    )


def test_masking_leaves_webhook_error_intact(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with web_server() as web:
        path = write_config(tmp_path, more=HOOK.format(name="hook", port=web.port, limit="5s"))
    assert kage(path, "notify", "test", "--node", "a") == 1
    output = capsys.readouterr().out
    assert redact(output, read_config(path).secrets) == output


@pytest.mark.parametrize("denied", ["configuration", "secret"])
def test_notify_test_suggests_sudo_for_unreadable_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, denied: str
) -> None:
    missing, real_open = tmp_path / "denied", os.open

    def deny(path: Path, flags: int, mode: int = 0o777) -> int:
        if path == missing:
            raise PermissionError(13, "Permission denied")
        return real_open(path, flags, mode)

    with web_server() as web, monkeypatch.context() as patch:
        hook = HOOK.format(name="hook", port=web.port, limit="5s") + f'secret_file = "{missing}"\n'
        path = write_config(tmp_path, more=hook) if denied == "secret" else missing
        patch.setattr(os, "open", deny)
        patch.setattr(os, "geteuid", lambda: 1_000)
        assert kage(path, "notify", "test", "--node", "a") != 0
    assert "use sudo" in "".join(capsys.readouterr())
