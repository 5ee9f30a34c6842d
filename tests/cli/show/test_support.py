"""Tests for `kage support`, which collects diagnostics in one archive without any secrets."""

import json
import os
import shutil
import stat
import tarfile
import time
from pathlib import Path

import msgspec
import pytest

from agent.cli.main import main
from agent.cli.parser import build_parser
from agent.cli.show import support
from agent.comm import keys
from agent.reconfig.history import HISTORY_FILE, Version
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.support.loopback import loopback
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SECRETS = ("hunter2-of-smtp", "T0001/B0002/XYZ", "a-typed-password", "in-a-url", "of-a-file")


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory with a node's files and fake programs, all containing secrets. The fakes keep the
    test from inspecting the real host.
    """
    programs, state = tmp_path / "bin", tmp_path / "state"
    programs.mkdir()
    (state / "journal").mkdir(parents=True)
    for real in ("setpriv", "prlimit", "sh", "sleep"):
        found = shutil.which(real)
        assert found, real
        (programs / real).symlink_to(found)
    for name in {program[0] for program in support.PROGRAMS.values()} - {"lsblk"} | {"journalctl"}:
        _program(programs / name, f"echo {name} says of-a-file, and --password {SECRETS[0]}")
    monkeypatch.setenv("PATH", str(programs))
    keys.generate(tmp_path / "cluster.key")
    (tmp_path / "secret").write_text("of-a-file\n")
    (tmp_path / "cluster.toml").write_text(
        f"""
        [cluster]
        name = "garoon"
        key_file = "{tmp_path}/cluster.key"
        # a comment: https://root:in-a-url@example.com/
        [notify.mail]
        password_file = "{tmp_path}/secret"
        [notify.chat]
        url = "https://hooks.example.com/T0001/B0002/XYZ"
        [hierarchy.app.resource.db]
        admin_password = "a-typed-password"
        pin = 54321
        """
    )
    earlier = Version(number=1, digest="", text=f'retired = "{SECRETS[0]}"', time=0, node="db-01")
    (state / HISTORY_FILE).write_bytes(msgspec.json.encode([earlier]))
    (state / "journal/journal-0.jsonl").write_text(
        '{"event": {"why": "a-typed-password was refused"}, "decided": 54321}\n'
    )
    return tmp_path


def _program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def create_and_read_bundle(kage: Kage, node: Path, *options: str) -> dict[str, str]:
    file = node / "bundle.tar.gz"
    places = ("--config", str(node / "cluster.toml"), "--state-dir", str(node / "state"))
    assert kage("support", str(file), *places, *options) == 0
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with tarfile.open(file) as archive:
        read = {Path(each.name).name: archive.extractfile(each) for each in archive.getmembers()}
        return {name: content.read().decode() for name, content in read.items() if content is not None}


def test_bundle_contains_diagnostics_and_no_secrets(
    kage: Kage, node: Path, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.stored_events = [event(1, text="the script said a-typed-password")]
    parts = create_and_read_bundle(kage, node, "--include-output")
    assert "groupware" in parts["status.txt"]
    assert json.loads(parts["status.json"])["node"] == "db-01"
    assert "the script said (hidden)" in parts["events.txt"]
    assert parts["journal-0.jsonl"] == '{"event": {"why": "(hidden) was refused"}, "decided": 54321}\n'
    assert parts["log.txt"] == "journalctl says (hidden), and --password (hidden)\n"
    assert "cluster.toml: invalid" in parts["check.txt"]
    assert 'name = "garoon"' in parts["cluster.toml"]
    assert parts["versions.txt"].startswith("kage ")
    everything = "\n".join([*parts.values(), capsys.readouterr().out])
    for secret in (*SECRETS, (node / "cluster.key").read_text().strip()):
        assert secret not in everything


def test_bundle_without_agent_lists_missing_parts(
    kage: Kage, node: Path, capsys: pytest.CaptureFixture[str], socket_path: Path
) -> None:
    parts = create_and_read_bundle(kage, node)
    assert {"cluster.toml", "journal-0.jsonl", "log.txt", "check.txt"} <= parts.keys()
    said = capsys.readouterr().out
    for told in (said, parts["README.txt"]):
        assert "status.txt" in told
        assert f"no agent is listening on {socket_path}" in told
        assert "lsblk is not installed" in told


def test_bundle_omits_configuration_that_is_not_toml(
    kage: Kage, node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(support, "REPORTS", {})
    (node / "cluster.toml").write_text('options = ["an-unclosed-secret\n')
    parts = create_and_read_bundle(kage, node)
    assert "cluster.toml: it is not valid TOML" in parts["README.txt"]
    assert "an-unclosed-secret" not in "".join(parts.values())


def test_journal_from_bundle_replays_identically(
    node: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(support, "REPORTS", {})
    (home := node / "cluster").mkdir()
    with monkeypatch.context() as outside, loopback(home, grace="0s") as cluster:
        outside.setenv("PATH", os.defpath)
        agent = cluster.start("a")
        wait_until(lambda: agent.reports_states("a", "ISP", "ISP"))
        assert agent.stop() == 0
    journal = home / "a/state/journal/journal-0.jsonl"
    file = home / "bundle.tar.gz"
    places = ("--config", f"{home}/cluster.toml", "--state-dir", f"{home}/a/state")
    assert main(["support", str(file), *places]) == 0
    with tarfile.open(file) as archive:
        [member] = [each for each in archive.getmembers() if each.name.endswith(journal.name)]
        found = archive.extractfile(member)
        assert found is not None
        (home / "from-bundle").write_bytes(found.read())
    capsys.readouterr()
    assert main(["replay", str(journal)]) == 0
    replayed = capsys.readouterr().out
    assert "the replayed decision differs" not in replayed
    assert main(["replay", str(home / "from-bundle")]) == 0
    from_bundle = capsys.readouterr().out
    assert "exited with code" in replayed
    assert "exited with code" not in from_bundle

    def list_decisions(text: str) -> list[str]:
        return [line for line in text.splitlines() if " <- " not in line]

    assert list_decisions(from_bundle) == list_decisions(replayed)


def test_bundle_limits_time_and_output_of_each_program(
    kage: Kage, node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(support, "COLLECT_TIMEOUT_S", 1.0)
    monkeypatch.setattr(support, "REPORTS", {})
    _program(node / "bin/ip", "echo begun; sleep 600")
    _program(
        node / "bin/journalctl",
        "[ $2 = --version ] || while :; do echo xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx; done",
    )
    began = time.monotonic()
    parts = create_and_read_bundle(kage, node)
    assert time.monotonic() - began < 30
    assert "addresses.txt: timed out after 1 s" in parts["README.txt"]
    assert len(parts.get("log.txt", "")) <= support.MAX_FILE_BYTES


def test_support_does_not_overwrite_existing_file(
    kage: Kage, node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (node / "taken").write_text("mine")
    assert kage("support", str(node / "taken"), "--config", str(node / "none"), "--state-dir", str(node)) == 1
    assert (node / "taken").read_text() == "mine"
    assert "taken: it already exists" in capsys.readouterr().err


def test_state_directory_follows_option_then_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    def state_dir(*options: str) -> str:
        return str(build_parser("support").parse_args(["support", *options]).state_dir)

    monkeypatch.setenv("KAGE_STATE_DIR", "")
    assert state_dir() == "/var/lib/kagemusha"
    monkeypatch.setenv("KAGE_STATE_DIR", "/srv/a")
    assert (state_dir(), state_dir("--state-dir", "/srv/b")) == ("/srv/a", "/srv/b")
