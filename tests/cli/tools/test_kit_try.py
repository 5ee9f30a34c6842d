"""Tests for `kage kit try`, which runs one resource action as the agent would, on a host that is not a
cluster node.
"""

from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from agent.cli.main import main
from agent.cli.tools import kit_try
from agent.core.enums import Outcome
from agent.terminal import exits
from tests.support.small_cluster import cluster_toml

SCRIPT = """\
kit = "generic"
id = "web"
restore = "{script}"
remove = "/bin/true"
limits = {{ restore = "5s" }}
"""


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(kit_try, "STATE", tmp_path / "state.db")
    monkeypatch.setenv("KAGE_SOCKET", str(tmp_path / "agent.sock"))
    script = tmp_path / "start"
    script.write_text('#!/bin/sh\necho "starting on $KAGE_NODE"\n[ -e "$0.good" ] || exit 3\n')
    script.chmod(0o755)
    path = tmp_path / "cluster.toml"
    path.write_text(cluster_toml(SCRIPT.format(script=script), tag="web"))
    return path


def test_kit_try_runs_action_and_prints_outcome(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["kit", "try", str(file), "web", "restore", "--node", "db-02"]) == exits.REFUSED
    told = capsys.readouterr()
    assert told.err == "starting on db-02\n"
    assert told.out.startswith("restore: failed: ")
    assert "exited with code 3" in told.out
    file.with_name("start.good").touch()
    assert main(["kit", "try", str(file), "web", "restore"]) == exits.OK
    assert capsys.readouterr().out == "restore: ok\n"


@pytest.mark.parametrize("trace", ["state.db", "agent.sock"])
def test_kit_try_is_rejected_on_cluster_node(
    file: Path, trace: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file.with_name(trace).touch()
    assert main(["kit", "try", str(file), "web", "restore"]) == exits.REFUSED
    told = capsys.readouterr()
    assert "another node may be running the same resource" in told.err
    assert "starting" not in told.err


@pytest.mark.parametrize("words", [["wbe", "restore"], ["web", "restore", "--node", "db-03"]])
def test_kit_try_rejects_unknown_tag_or_node(
    file: Path, words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["kit", "try", str(file), *words]) == exits.USAGE
    assert capsys.readouterr().err


def test_ctrl_c_cancels_action_and_kills_its_children(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    began = file.with_name("began")
    script = f"#!/bin/sh\nsleep 60 &\necho $! >{began}\nkill -INT $PPID\nwait\n"
    file.with_name("start").write_text(script)
    assert main(["kit", "try", str(file), "web", "restore"]) == exits.INTERRUPTED
    with suppress(psutil.NoSuchProcess):
        assert psutil.Process(int(began.read_text())).status() == psutil.STATUS_ZOMBIE
    told = capsys.readouterr()
    assert told.out.startswith("restore: cancelled")
    assert f"kage kit try {file} web remove" in told.err


def test_kit_try_includes_health_check(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = file.read_text()
    for program, code in (("/bin/true", exits.OK), ("/bin/false", exits.REFUSED)):
        file.write_text(text.replace('id = "web"', f'id = "web"\nhealth-check.command = ["{program}"]'))
        assert main(["kit", "try", str(file), "web", "quick-check"]) == code
    assert "the health check of /bin/false failed" in capsys.readouterr().out


@pytest.mark.parametrize("is_open", [False, True])
def test_kit_try_names_the_guard_that_it_leaves_closed(file, capsys, monkeypatch, is_open):
    file.write_text(cluster_toml('kit = "systemd"\nunit = "web.service"\n', tag="web"))
    monkeypatch.setattr(
        kit_try, "_run", AsyncMock(return_value=Mock(outcome=Outcome.OK, detail="", output=""))
    )
    monkeypatch.setattr(kit_try, "guard_files", lambda _unit: [file])
    monkeypatch.setattr(kit_try, "may_start", lambda _unit: is_open)
    assert main(["kit", "try", str(file), "web", "remove"]) == exits.OK
    assert ("zz-kagemusha-web.service.conf" in capsys.readouterr().err) != is_open
