"""The evidence for a failure: its sources, the facts beside it, and the event that keeps it."""

import asyncio
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.api.reports.causes import Cause, Observation
from agent.core.ids import Tag
from agent.core.text.output import find_output
from agent.health.diagnosis import investigation
from agent.health.diagnosis.findings import Findings, select_cause
from agent.health.diagnosis.investigation import Investigator, Subject
from agent.health.space.gauge import Gauge
from agent.process.runner import Runner
from recovery_kits.linux.journal import Period
from recovery_kits.linux.sockets import PortHolder
from recovery_kits.sdk.traces import Traces
from tests.health.diagnosis.test_diagnosis_cluster import WEB, Application, application, fail_over
from tests.health.diagnosis.test_diagnosis_findings import NO_SPACE, TYPO, disk
from tests.support.capabilities import ROOT, needs
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

__all__ = ["application"]

FULL = Observation(id="disk-full", values={"path": "/data"})
ENOSPC = "No space left on device"
IN_USE = "WARNING: cannot bind 0.0.0.0:9100: Address already in use"


def select(**fields: Any) -> Cause:
    cause = select_cause(Findings(**{"detail": "it has failed", "is_start": True, **fields}))
    assert cause is not None
    return cause


@pytest.mark.parametrize("lines", [[], [TYPO], ["the journal is too old"]])
def test_full_disk_without_agreeing_error_is_only_observed(lines: list[str]) -> None:
    cause = select(lines=lines, filesystems=[disk(0)])
    assert (cause.is_fact, cause.observations, cause.lines) == (False, [FULL], lines)


@pytest.mark.parametrize(
    ("lines", "is_proved"),
    [
        ([f"cp: {ENOSPC}"], True),
        ([f"cp: {ENOSPC}", "the start has failed"], True),
        ([f"ERROR: {ENOSPC}", "INFO stopping", "stopped"], True),
        ([f"cp: {ENOSPC}", "the journal is too old"], False),
        ([f"ERROR: {ENOSPC}", "INFO loading", "ERROR: the journal is too old"], False),
        ([f"OSError: {ENOSPC}", *["INFO loading"] * 10, "the journal is too old"], False),
    ],
)
def test_error_that_application_has_outlived_proves_nothing(lines: list[str], is_proved: bool) -> None:
    cause = select(lines=lines, filesystems=[disk(0)])
    assert (cause.is_fact, cause.observations) == (is_proved, [] if is_proved else [FULL])
    assert (cause.lines == lines[:1]) is is_proved


@pytest.mark.parametrize(
    ("error", "is_proved"),
    [("Got error 28 from storage engine", True), ("cURL error 28: Connection timed out", False)],
)
def test_error_number_proves_full_disk_only_if_it_is_the_systems(error: str, is_proved: bool) -> None:
    assert select(lines=[f"ERROR: {error}"], filesystems=[disk(0)]).is_fact is is_proved


def test_error_about_file_elsewhere_does_not_blame_disk_that_has_some_room() -> None:
    elsewhere = disk(path="/tmp", is_dependency=False, is_named=True)
    cause = select(lines=[f"ERROR: /tmp/import: {ENOSPC}"], filesystems=[disk(40), elsewhere])
    assert (cause.is_fact, cause.observations) == (False, [FULL])


def test_failure_of_kits_own_action_proves_full_disk() -> None:
    cause = select(detail="cannot write /data/pid: No space left on device", filesystems=[disk(0)])
    assert (cause.id, cause.observations) == ("disk-full", [])


@pytest.mark.parametrize(("is_own", "expected"), [(True, "no-inodes"), (False, None)])
def test_check_of_filesystem_itself_proves_its_shortage(is_own: bool, expected: str | None) -> None:
    filesystems = [disk(free_inodes=0, is_own=is_own)]
    cause = select_cause(
        Findings(detail="/data is full", is_start=False, has_failed=False, filesystems=filesystems)
    )
    assert (cause and cause.id) == expected


def test_inconclusive_check_that_gets_errors_has_evidence() -> None:
    lines = ["ERROR no such column: discount", *["INFO GET /"] * 99]
    check: dict[str, Any] = {"answer": "500", "responds": True, "has_failed": False, "is_start": False}
    assert select(lines=lines, **check).lines == lines[:1]
    assert select_cause(Findings(detail="", lines=lines[1:], **check)) is None


def test_error_blames_the_full_filesystem_that_it_names() -> None:
    named = disk(0, path="/var", is_dependency=False, is_named=True)
    assert select(lines=[NO_SPACE], filesystems=[disk(0), named]).values == {"path": "/var"}


@pytest.mark.parametrize(("own_port", "expected"), [(9100, "port-taken"), (80, "log-line")])
def test_warning_proves_taken_port_only_if_service_needs_it(own_port: int, expected: str) -> None:
    holders = {9100: PortHolder(program="nc", pid=7, uid=0)}
    cause = select(lines=[IN_USE, TYPO], port_holders=holders, own_ports=[own_port])
    assert (cause.id, len(cause.observations)) == (expected, int(not cause.is_fact))


def test_signal_is_always_shown() -> None:
    ending = "the main process of web.service was killed by SIGSEGV"
    assert select(lines=["ERROR: a bad request"], exit=ending, has_signal=True).values == {"why": ending}
    assert select(lines=[TYPO], exit=ending, has_signal=True).observations == [
        Observation(id="observed", values={"why": ending})
    ]


@pytest.fixture
def public_path(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield a directory that every user can enter."""
    monkeypatch.setattr(investigation, "STEP_TIMEOUT_S", 600)
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def diagnose(directory: Path, lines: list[str], traces: Traces, **fields: Any) -> Cause:
    findings = Findings(detail="it has failed", is_start=True, lines=lines)
    period = Period(1_000, time.time() + 600)
    subject = Subject(tag=Tag("web"), period=period, traces=traces, dependencies=(), storages={}, **fields)

    async def investigate() -> None:
        run = Runner(directory / "spool")
        cluster: Any = SimpleNamespace()
        await Investigator(run, Gauge(run, directory), str, cluster).complete(subject, findings)

    asyncio.run(investigate())
    cause = select_cause(findings)
    assert cause is not None
    return cause


@pytest.mark.parametrize("is_printed", [False, True])
def test_log_that_script_or_its_output_names_is_read(public_path: Path, is_printed: bool) -> None:
    log = public_path / "ledger.log"
    log.write_text(f"{TYPO}\n")
    log.chmod(0o644)
    script = public_path / "start"
    script.write_text("#!/bin/sh\nledger" + ("" if is_printed else f" >>{log}"))
    lines = [f"see {log}"] if is_printed else []
    assert diagnose(public_path, lines, Traces(sources=(script,))).lines == [*lines, TYPO]


@needs(ROOT)
def test_private_log_that_output_names_is_not_read(public_path: Path) -> None:
    log = public_path / "private.log"
    log.write_text(f"{TYPO}\n")
    log.chmod(0o600)
    assert diagnose(public_path, [f"see {log}"], Traces()).lines == [f"see {log}"]


@pytest.mark.parametrize("is_agreed", [False, True])
def test_dos_line_endings_explain_error_about_their_script(public_path: Path, is_agreed: bool) -> None:
    script = public_path / "start"
    script.write_bytes(b"#!/bin/sh\r\nledger\r\n")
    script.chmod(0o755)
    line = f"Failed to execute {script}: No such file or directory" if is_agreed else TYPO
    cause = diagnose(public_path, [line], Traces(sources=(script,)))
    found = cause if is_agreed else cause.observations[0]
    assert (found.values, cause.lines) == ({"why": f"{script} has DOS line endings"}, [line])


def test_suspended_process_is_named(public_path: Path) -> None:
    with subprocess.Popen(["sleep", "600"]) as child:
        try:
            assert diagnose(public_path, [], Traces(), pids=[child.pid]).values == {"why": "it has failed"}
            child.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
            assert "sleep is suspended" in diagnose(public_path, [], Traces(), pids=[child.pid]).values["why"]
        finally:
            child.kill()


@pytest.mark.slow
def test_one_event_keeps_the_evidence_that_every_node_shows(application: Application) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        application.line = "the journal is too old"
        await fail_over(cluster)
        assert cluster["b"].status().diagnoses[0].lines == [application.line]
        (logged,) = cluster["a"].notices("failure-evidence")
        assert find_output(logged.notice.phrase) == application.line
        assert application.line not in logged.notice.text

    simulate(scenario)
