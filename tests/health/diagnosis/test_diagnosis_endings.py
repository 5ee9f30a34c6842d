"""The causes of an application that ends without a typical error, and of a filesystem that refuses writes."""

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.core.ids import Tag
from agent.health.diagnosis.findings import Findings, select_cause
from agent.health.diagnosis.investigation import Investigator, Subject
from agent.health.space import gauge
from agent.system.processes import procfs
from recovery_kits.contract import Storage
from recovery_kits.linux.journal import Period
from recovery_kits.sdk.traces import Traces
from tests.health.diagnosis.test_diagnosis_cluster import (
    WEB,
    application,  # noqa: F401 (a fixture)
    fail_over,
    list_causes,
)
from tests.health.diagnosis.test_diagnosis_findings import investigate
from tests.support.mountinfo import parse_mountinfo
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

KILLED = "the main process of web.service was killed by SIGKILL"
AMID_KILLS = f"{KILLED} while the kernel was killing processes for lack of memory"


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("Main process exited, code=killed, status=9/KILL", KILLED),
        ("Main process exited, code=dumped, status=11/SEGV", KILLED.replace("KILL", "SEGV")),
        ("Control process exited, code=exited, status=2/INVALIDARGUMENT", "exited with status 2"),
        ("Main process exited, code=exited, status=203/EXEC", "exited with status 203 (EXEC)"),
    ],
)
def test_ending_is_described_in_plain_words(
    monkeypatch: pytest.MonkeyPatch, ending: str, expected: str
) -> None:
    entry = {"MESSAGE": f"web.service: {ending}", "UNIT": "web.service", "EXIT_CODE": "any"}
    assert investigate(monkeypatch, entry)[1]["why"].endswith(expected)


@pytest.mark.parametrize(
    "line",
    [
        "Bad file format reading the append only file appendonly.aof.1.incr.aof: make a backup",
        "Wrong signature trying to load DB from file",
        "database disk image is malformed",
    ],
)
def test_line_about_damaged_data_is_shown_without_a_known_word(line: str) -> None:
    stamp = "412:M 04 Jan 2027 05:28:12.501"
    lines = [f"{stamp} * Reading RDB base file on AOF loading...", f"{stamp} # {line}"]
    cause = select_cause(Findings(detail="it has failed", is_start=True, lines=lines, exit="it has exited"))
    assert cause is not None
    assert (cause.values, cause.lines[-1]) == ({"why": "it has exited"}, line)


@pytest.mark.slow
@pytest.mark.usefixtures("application")
@pytest.mark.parametrize(("has_kill", "expected"), [(True, AMID_KILLS), (False, KILLED)])
def test_killed_start_mentions_memory_only_if_kernel_has_killed_meanwhile(
    monkeypatch: pytest.MonkeyPatch, has_kill: bool, expected: str
) -> None:
    kills = [3]
    recover = VirtualKit.recover

    async def allocate(kit: VirtualKit) -> None:
        await asyncio.sleep(0.5)
        kills.append(kills[-1] + has_kill)
        await recover(kit)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        kills.append(4)  # This kill precedes the start.
        await fail_over(cluster)
        assert list_causes(cluster, "b") == [("a", "web", "observed", expected)]

    monkeypatch.setattr(procfs, "count_oom_kills", lambda: kills[-1], raising=False)
    monkeypatch.setattr(VirtualKit, "recover", allocate)
    monkeypatch.setattr(VirtualKit, "traces", lambda _: Traces(units=("web.service",), killed="web.service"))
    simulate(scenario)


@pytest.mark.parametrize(("table", "count"), [("pgfault 9\noom_kill 6\n", 6), ("oom_kill x\n", 0), (None, 0)])
def test_kills_are_counted_if_kernel_reports_them(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, table: str | None, count: int
) -> None:
    if table is not None:
        (tmp_path / "vmstat").write_text(table)
    monkeypatch.setattr(procfs, "ROOT", str(tmp_path))
    assert procfs.count_oom_kills() == count


def diagnose(
    monkeypatch: pytest.MonkeyPatch, findings: Findings, traces: Traces, *, mounts: str = "", kernel: str = ""
) -> tuple[str, dict[str, Any]]:
    """Return the cause of a resource that provides /data, given the mount table and the kernel's log."""

    async def run(*argv: str, env: Mapping[str, str]) -> str:
        return json.dumps({"MESSAGE": kernel}) if "--dmesg" in argv else ""

    monkeypatch.setattr(gauge, "read_mounts", lambda: parse_mountinfo(mounts))
    monkeypatch.setattr(gauge, "TIMEOUT_S", 600)
    for name, value in (("STEP_TIMEOUT_S", 600), ("JOURNAL_DELAY_S", 0), ("LATE_JOURNAL_DELAY_S", 0)):
        monkeypatch.setattr(f"agent.health.diagnosis.investigation.{name}", value)
    cluster: Any = SimpleNamespace(local_resource=lambda _tag: None)
    tag = Tag("web")
    storages = {tag: Storage(root=Path("/data"))}
    subject = Subject(tag=tag, period=Period(0, 1), traces=traces, dependencies={tag}, storages=storages)
    asyncio.run(
        Investigator(run, gauge.Gauge(run, Path("/var/lib")), str, cluster).complete(subject, findings)
    )
    cause = select_cause(findings)
    assert cause is not None
    return cause.id, cause.values


@pytest.mark.parametrize(
    ("pid", "expected"), [(7, ("out-of-memory", {"unit": "java"})), (8, ("observed", {"why": KILLED}))]
)
def test_kernel_log_identifies_victim_by_pid_without_memory_accounting(
    monkeypatch: pytest.MonkeyPatch, pid: int, expected: tuple[str, dict[str, str]]
) -> None:
    findings = Findings(detail="it has failed", is_start=True)
    findings.has_oom_kills = True
    traces = Traces(units=("web.service",), killed="web.service", exited_pids=(7,))
    kernel = f"oom-kill:constraint=CONSTRAINT_NONE,task_memcg=/,task=java,pid={pid},uid=0"
    assert diagnose(monkeypatch, findings, traces, kernel=kernel) == expected


@pytest.mark.parametrize(
    ("path", "options", "expected"),
    [
        ("/data/.kagemusha-check", "", "read-only"),
        ("/data/file", "rw,emergency_ro", "read-only"),
        ("/data/file", "rw,errors=remount-ro", "observed"),
        ("/data", "", "observed"),  # The disk that is to hold the mount point is read-only.
    ],
)
def test_filesystem_is_read_only_after_abort_or_refused_test_write(
    monkeypatch: pytest.MonkeyPatch, path: str, options: str, expected: str
) -> None:
    findings = Findings(detail=f"cannot create {path}: Read-only file system", is_start=False)
    mounts = f"30 1 999:7 / /data rw - ext4 /dev/data {options}" if options else ""
    assert diagnose(monkeypatch, findings, Traces(), mounts=mounts)[0] == expected
