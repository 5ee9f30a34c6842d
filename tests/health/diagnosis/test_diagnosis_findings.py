"""The order of causes, and the collection of findings from this host's files and sockets."""

import asyncio
import json
import os
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from agent.core.ids import Tag
from agent.health.diagnosis import investigation, logs
from agent.health.diagnosis.findings import Filesystem, Findings, select_cause
from agent.health.diagnosis.investigation import Investigator, Subject
from agent.health.space import gauge
from agent.process.runner import Runner
from agent.system.files.free_space import Space
from agent.system.processes import procfs
from agent.system.systemd.journal import parse_entries
from recovery_kits.filesystem.mounts import Mount
from recovery_kits.linux.journal import Period, summarize_entries
from recovery_kits.sdk.traces import Traces

TYPO = '[emerg] unknown directive "lisen"'
NO_SPACE = "FATAL: could not write: No space left on device"
READ_ONLY = "FATAL: could not write: Read-only file system"
NOON = 1_800_014_400.0  # 12:00:00 UTC.


def disk(free_mib: int = 500, free_inodes: int = 900, **fields: Any) -> Filesystem:
    space = Space(
        size_bytes=1000 << 20,
        used_bytes=(1000 - free_mib) << 20,
        free_bytes=free_mib << 20,
        inodes=1000,
        free_inodes=free_inodes,
    )
    return Filesystem(**{"path": "/data", "is_dependency": True, "space": space, **fields})


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"lines": [NO_SPACE], "filesystems": [disk(6)]}, "disk-full"),
        ({"lines": [NO_SPACE], "filesystems": [disk(6, is_dependency=False)]}, "log-line"),
        ({"lines": [NO_SPACE], "filesystems": [disk(6, is_dependency=False, is_named=True)]}, "disk-full"),
        ({"lines": [NO_SPACE], "filesystems": [disk(free_inodes=0)]}, "no-inodes"),
        ({"lines": [NO_SPACE], "filesystems": [disk()]}, "log-line"),
        ({"lines": ["FATAL: semget: No space left on device"], "filesystems": [disk(6)]}, "log-line"),
        ({"lines": ["FATAL: pg_wal/0001: No space left on device"], "filesystems": [disk(6)]}, "disk-full"),
        ({"lines": ["FATAL: No space left on device"], "filesystems": [disk(0)]}, "disk-full"),
        ({"filesystems": [disk(0)]}, "observed"),
        ({"lines": [NO_SPACE.replace("FATAL", "ERROR"), TYPO], "filesystems": [disk(0)]}, "log-line"),
        ({"lines": [NO_SPACE.replace("FATAL", "WARNING")], "filesystems": [disk(0)]}, "observed"),
        ({"filesystems": [disk(6)]}, "observed"),
        ({"filesystems": [disk(0, is_dependency=False)]}, "observed"),
        (
            {"lines": [TYPO], "filesystems": [disk(0), disk(free_inodes=0), disk(is_read_only=True)]},
            "log-line",
        ),
        ({"lines": [READ_ONLY], "filesystems": [disk(is_read_only=True)]}, "read-only"),
        ({"lines": [READ_ONLY], "filesystems": [disk()]}, "log-line"),
        (
            {"lines": [TYPO], "out_of_memory": "web.service", "exit": "killed", "is_killed": True},
            "out-of-memory",
        ),
        ({"exit": "killed", "is_killed": True, "answer": "refused", "filesystems": [disk(0)]}, "observed"),
        ({"expired_target": "https://web/", "has_failed": False}, "certificate-expired"),
        ({"lines": [TYPO], "answer": "refused"}, "log-line"),
        ({"lines": ["ERROR: a bad request"], "answer": "404", "responds": True}, "check-answer"),
        ({"lines": ["[error] No such file, client: ::1"], "answer": "404", "responds": True}, "check-answer"),
        ({"lines": [TYPO], "has_failed": False}, None),
    ],
)
def test_cause_follows_order_and_concerns_resource(fields: dict[str, Any], expected: str | None) -> None:
    cause = select_cause(Findings(detail="it has failed", is_start=True, **fields))
    assert (cause and cause.id) == expected


def investigate(
    monkeypatch: pytest.MonkeyPatch, *entries: Mapping[str, str], kernel: str = "", **subject: Any
) -> tuple[str, dict[str, Any]]:
    """Return the cause for journal entries, on a host whose root filesystem is full and whose /srv is not."""

    async def run(*argv: str, env: Mapping[str, str]) -> str:
        if argv[0] == "stat":
            return "4096 1000 0 0 100 50" if argv[-1] == "/" else "4096 1000 900 900 100 50"
        if argv[0] == "sh":
            raise OSError("the log files are unavailable")
        return "\n".join(map(json.dumps, [{"MESSAGE": kernel}] if "--dmesg" in argv else entries[::-1]))

    mounts = [Mount(f"1:{len(path)}", "/", path, False, "xfs", "disk") for path in ("/", "/srv")]
    monkeypatch.setattr(gauge, "BORROWED_DEVICES", "NOT_SET")
    monkeypatch.setattr(gauge, "read_mounts", lambda: mounts)
    monkeypatch.setattr(gauge, "TIMEOUT_S", 600)
    monkeypatch.setattr(investigation, "STEP_TIMEOUT_S", 600)
    monkeypatch.setattr(investigation, "JOURNAL_DELAY_S", 0)
    monkeypatch.setattr(investigation, "LATE_JOURNAL_DELAY_S", 0)
    findings = Findings(detail="it has failed", is_start=True)
    cluster: Any = SimpleNamespace(local_resource=lambda _tag: None)
    investigator = Investigator(
        run, gauge.Gauge(run, Path("/var/lib")), lambda text: text.replace("hunter22", "(hidden)"), cluster
    )
    traces = Traces(units=("web.service",))
    about = Subject(
        tag=Tag("web"), period=Period(0, 1), traces=traces, dependencies=(), storages={}, **subject
    )
    asyncio.run(investigator.complete(about, findings))
    cause = select_cause(findings)
    assert cause is not None
    return cause.id, cause.values


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (NO_SPACE, "disk-full"),
        ("cannot write /var/cache/web: No space left on device", "disk-full"),
        ("cannot write /srv/web: No space left on device", "log-line"),
        ("/var/cache/web: デバイスに空き領域がありません", "disk-full"),
        (TYPO, "log-line"),
    ],
)
def test_system_disk_needs_error_that_points_to_it(
    monkeypatch: pytest.MonkeyPatch, line: str, expected: str
) -> None:
    assert investigate(monkeypatch, {"MESSAGE": line})[0] == expected


def test_quotation_is_masked_and_has_no_pid(monkeypatch: pytest.MonkeyPatch) -> None:
    found = investigate(monkeypatch, {"MESSAGE": "FATAL: the worker (PID 71) rejects hunter22"})
    assert found == ("log-line", {"line": "FATAL: the worker rejects (hidden)"})


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (list(b"\x1b[31mERROR\x1b[0m hunter\x1b[1m22 is wrong"), "ERROR (hidden) is wrong"),
        (list(b"ERROR: caf\xe9 is closed"), "ERROR: caf\ufffd is closed"),
        ('{"level": "error", "msg": "hunter\\u00322 is wrong"}', "ERROR: (hidden) is wrong"),
        ("FATAL: cannot reach db://app:s3c@r3t@db/app", "FATAL: cannot reach db://app:(hidden)@db/app"),
        ("FATAL: DB_PASSWORD='a b' /?token=c&d=e", "FATAL: DB_PASSWORD=(hidden) /?token=(hidden)&d=e"),
        ("FATAL: unexpected token: } at http://db:80/a@b", "FATAL: unexpected token: } at http://db:80/a@b"),
    ],
)
def test_quotation_is_plain_text_without_credentials(
    monkeypatch: pytest.MonkeyPatch, message: Any, expected: str
) -> None:
    assert investigate(monkeypatch, {"MESSAGE": message}) == ("log-line", {"line": expected})


def test_kill_for_lack_of_memory_must_concern_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = {"MESSAGE": "Failed", "UNIT": "web.service", "UNIT_RESULT": "oom-kill"}
    assert investigate(monkeypatch, entry) == ("out-of-memory", {"unit": "web.service"})
    kernel = "oom-kill:constraint=CONSTRAINT_NONE,task_memcg=/system.slice/{}.service,task=java,pid=7,uid=0"
    assert investigate(monkeypatch, kernel=kernel.format("web")) == ("out-of-memory", {"unit": "java"})
    assert investigate(monkeypatch, kernel=kernel.format("other-web"))[0] == "observed"


def test_error_of_systemd_itself_is_quoted(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "web.service: Failed at step USER spawning /bin/web: No such process"
    spawn = {"MESSAGE": text, "UNIT": "web.service", "ERRNO": "3", "PRIORITY": "3"}
    ending = {
        "MESSAGE": "Main process exited",
        "UNIT": "web.service",
        "EXIT_CODE": "exited",
        "EXIT_STATUS": "217",
    }
    assert investigate(monkeypatch, spawn, ending) == ("log-line", {"line": text})
    assert investigate(monkeypatch, ending) == ("observed", {"why": "Main process exited"})


def test_line_before_kill_is_not_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    kill = {"MESSAGE": "Killed", "UNIT": "web.service", "EXIT_CODE": "killed", "EXIT_STATUS": "9"}
    assert investigate(monkeypatch, {"MESSAGE": TYPO}, kill) == ("observed", {"why": "Killed"})
    assert investigate(monkeypatch, kill, {"MESSAGE": TYPO}) == ("log-line", {"line": TYPO})


def test_output_of_failed_command_is_searched(monkeypatch: pytest.MonkeyPatch) -> None:
    output = f"{TYPO} hunter22\nFATAL: the settings contain errors\n"
    assert investigate(monkeypatch, command_output=output) == ("log-line", {"line": f"{TYPO} (hidden)"})


def test_port_is_taken_only_if_foreign_process_holds_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        entry = {"MESSAGE": f"[emerg] bind() to 0.0.0.0:{port} failed (98: Address already in use)"}
        values = {"port": str(port), "program": procfs.read_name("self"), "pid": str(os.getpid())}
        assert investigate(monkeypatch, entry) == ("port-taken", values)
        unnamed = {"MESSAGE": "java.net.BindException: Address already in use"}
        assert investigate(monkeypatch, unnamed, ports=[port]) == ("port-taken", values)
        assert investigate(monkeypatch, entry, pids=[os.getpid()])[0] == "log-line"
        assert investigate(monkeypatch, {"MESSAGE": TYPO}, ports=[port])[0] == "log-line"


@pytest.mark.parametrize("hour", ["12", "21"])
def test_log_file_yields_only_lines_of_period_in_any_time_zone(hour: str) -> None:
    lines = [f"{hour}:00:00 old", "its detail", f"{hour}:00:20 new", "detail", f"{hour}:00:40 later"]
    assert logs.select_period(lines, NOON + 40.5, Period(NOON + 10, NOON + 30)) == lines[2:4]


def test_write_without_timestamp_does_not_revive_old_lines() -> None:
    period = Period(NOON + 90, NOON + 110)
    assert logs.select_period(["12:00:00 FATAL: old", "new"], NOON + 100, period) == ["new"]
    assert logs.select_period(["12:00:00 FATAL: old"], NOON + 100, period) == []


def test_damaged_logs_are_parsed_without_error() -> None:
    random = Random(1)
    parts = [
        "12:00:00 x",
        "99:99:99",
        '{"MESSAGE": [120]}',
        '{"MESSAGE": [256]}',
        '{"MESSAGE": ["x", null]}',
        '{"MESSAGE": "x", "UNIT": null}',
        "[",
        "",
        "\udce9",
    ]
    for _ in range(200):
        lines = random.choices(parts, k=random.randrange(8))
        assert set(logs.select_period(lines, NOON + random.randrange(3), Period(0, NOON))) <= set(lines)
        assert set(summarize_entries(parse_entries("\n".join(lines))).lines) <= {"x"}


def test_log_directory_yields_no_link_old_file_or_other_instance(tmp_path: Path) -> None:
    directory = tmp_path / "log"
    directory.mkdir()
    for name in ("db-main.log", "db-other.log", "db-main-access.log", "db-main-old.log", "../secret"):
        (directory / name).write_text(f"{name}\n")
    os.utime(directory / "db-main-old.log", (1, 1))
    (directory / "db-main-link.log").symlink_to(tmp_path / "secret")
    period = Period(1_000, time.time() + 600)
    locations = [directory, tmp_path / "missing"]

    async def read() -> list[str]:
        return await logs.read_files(Runner(tmp_path), locations, period, ["db@main.service"])

    assert asyncio.run(read()) == ["db-main.log"]
