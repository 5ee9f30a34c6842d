"""Tests of `kage lab check` against the AWS test server, with simulated agents and a simulated client."""

import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import botocore.session
import msgspec
import pytest

from agent.api import reports
from agent.cli.lab import faults
from agent.cli.lab.undo_log import FILE_NAME, exclusive
from agent.cli.main import main
from tests.aws_server import AwsServer, Rule, World
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world  # noqa: F401
from tests.aws_server.lab_endpoint import GUARDED_KAGE, USER_KEY, LabEndpoint

# ruff: noqa: F811 (the fixtures are imported)

MANUAL = Path(__file__).parents[3] / "docs/how-to/check-the-lab.md"
NODES = ("db-01", "db-02")
STOP, START = "ec2:StopInstances", "ec2:StartInstances"
CREATE, ATTACH, DELETE = "ec2:CreateNetworkAcl", "ec2:ReplaceNetworkAclAssociation", "ec2:DeleteNetworkAcl"
shared_session = cache(botocore.session.get_session)  # Each new session would parse the EC2 model again.


class SimulatedHosts:
    """Two agents that fail over at once, and a client that returns a given measurement."""

    def __init__(self) -> None:
        self.owner, self.health, self.ready, self.in_sync = "db-01", "healthy", True, list(NODES)
        self.fails_over = True
        self.measurements: list[str] = []  # The probe's next outputs, before the default applies.
        self._down = set[str]()

    def apply(self, stopped: set[str], isolated: set[tuple[str, str]]) -> None:
        self._down = stopped | {node for node in NODES if {(node, "eth0"), (node, "eth1")} <= isolated}
        if self.owner in self._down and self.fails_over:
            (self.owner,) = set(NODES) - self._down

    def run(self, host: str, script: str) -> tuple[int, str]:
        if host in self._down:
            return 1, "unreachable"
        if script.startswith("kage in-service"):
            self.owner = script.split()[4]
        elif script.startswith("kage status"):
            return 0, msgspec.json.encode(self._status(host)).decode()
        elif script.startswith("kage ready"):
            standby = reports.StandbyView(node="db-02", ready=self.ready)
            view = reports.ReadyView(hierarchy="groupware", owner=self.owner, standbys=[standby])
            return 0, msgspec.json.encode([view]).decode()
        elif "python3" in script:
            return 0, self.measurements.pop(0) if self.measurements else measurement()
        return 0, ""

    def _status(self, node: str) -> reports.StatusReport:
        phases = {name: "running" if name == self.owner else "stopped" for name in NODES}
        hierarchy = reports.HierarchyView(
            name="groupware",
            owner=self.owner,
            term=1,
            held=False,
            switchback="intelligent",
            nodes={
                name: reports.HierarchyOnNode(priority=1, phase=phase, eligible=True)
                for name, phase in phases.items()
            },
            resources=[reports.ResourceView(tag="m", kit="mirror", depends_on=[], nodes={}, replicated=True)],
            in_sync=self.in_sync,
        )
        return reports.StatusReport(
            cluster="garoon",
            node=node,
            version="1",
            config_digest="",
            quorum="majority",
            time=0,
            warnings=[],
            nodes=[],
            hierarchies=[hierarchy],
            health=reports.HealthReport(state=self.health, services={}, problems=[]),
        )


def measurement(outage_ms: int | None = 1_500, lost_writes: int = 0) -> str:
    return json.dumps({"outage_ms": outage_ms, "writes": 10, "lost_writes": lost_writes})


@pytest.fixture
def hosts() -> SimulatedHosts:
    return SimulatedHosts()


@pytest.fixture
def lab(
    aws_server: AwsServer,
    world: World,
    hosts: SimulatedHosts,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[LabEndpoint]:
    """Provide the lab, and verify afterwards that the test has left it as it was."""
    monkeypatch.setattr(faults, "CONSISTENCY_DELAY_S", 0.0)
    monkeypatch.setattr(botocore.session, "get_session", shared_session)
    with closing(
        LabEndpoint(world, lambda: HTTPConnection("127.0.0.1", aws_server.port), hosts, tmp_path)
    ) as endpoint:
        for name, value in endpoint.environment().items():
            monkeypatch.setenv(name, value)
        acls = endpoint.acls()
        yield endpoint
        assert (endpoint.acls(), endpoint.stopped(), hosts.owner) == (acls, set(), "db-01")
        assert not (tmp_path / FILE_NAME).exists()


def check(lab: LabEndpoint, *options: str) -> int:
    return main(["lab", "check", str(lab.directory), "--report", str(lab.directory / "report"), *options])


def report(lab: LabEndpoint) -> Any:
    return json.loads((lab.directory / "report.json").read_text())


def outcomes(lab: LabEndpoint) -> list[str]:
    return [step["outcome"] for step in report(lab)["steps"]]


def test_check_injects_and_removes_each_fault(
    lab: LabEndpoint, aws_server: AwsServer, capsys: pytest.CaptureFixture[str]
) -> None:
    assert check(lab, "--yes", "--json") == 0
    assert [operation for operation, _ in lab.changes] == [STOP, START, CREATE, *[ATTACH] * 4, DELETE]
    assert {"Force=true", "SkipOsShutdown=true"} <= set(lab.changes[0][1].split("&"))
    assert lab.instances["db-02"] in lab.changes[0][1]
    assert json.loads(capsys.readouterr().out) == report(lab)
    policy = json.loads(MANUAL.read_text().partition("```json")[2].partition("```")[0])
    documented = {action for statement in policy["Statement"] for action in statement["Action"]}
    called = {call.operation for call in aws_server.control.journal() if call.key == USER_KEY}
    assert documented == called | {"ec2:CreateTags", "ssm:SendCommand", "ssm:GetCommandInvocation"}
    assert outcomes(lab) == ["passed"] * 3
    text = (lab.directory / "report.txt").read_text()
    assert "forced-stop  db-02 -> db-01  passed  1.5 s" in text
    assert "in the mock server http://127.0.0.1" in text


def test_dry_run_shows_plan_and_changes_nothing(lab: LabEndpoint, capsys: pytest.CaptureFixture[str]) -> None:
    assert check(lab, "--dry-run", "--yes") == 0
    assert f"2. Stop db-02 ({lab.instances['db-02']}) without a shutdown." in capsys.readouterr().out
    assert not lab.changes
    assert not list(lab.directory.glob("report.*"))


@pytest.mark.parametrize(("terminal", "error"), [(False, "add --yes"), (True, "not confirmed")])
def test_check_does_not_start_without_confirmation(
    lab: LabEndpoint,
    terminal: bool,
    error: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    stdin = io.StringIO("no\n")
    monkeypatch.setattr(stdin, "isatty", lambda: terminal)
    monkeypatch.setattr(sys, "stdin", stdin)
    assert check(lab) == 1
    assert error in capsys.readouterr().err
    assert not lab.changes


def test_check_refuses_cluster_that_is_not_ready(
    lab: LabEndpoint, hosts: SimulatedHosts, capsys: pytest.CaptureFixture[str]
) -> None:
    for field, value, error in (
        ("ready", None, "db-02 is not ready to take over"),
        ("health", "degraded", "db-01 reports the cluster as degraded"),
        ("in_sync", ["db-01"], "the mirror is not in sync on db-02"),
    ):
        setattr(hosts, field, value)
        assert check(lab, "--yes") == 1
        assert error in capsys.readouterr().err
    assert not lab.changes


def test_check_refuses_resources_that_are_not_the_labs(
    lab: LabEndpoint, capsys: pytest.CaptureFixture[str]
) -> None:
    other = lab.ec2.create_network_interface(SubnetId=lab.world.subnets["db-01-1"])["NetworkInterface"]
    assert check(lab, "--dry-run") == 0, "an unattached interface does not matter"
    lab.ec2.attach_network_interface(
        NetworkInterfaceId=other["NetworkInterfaceId"], InstanceId=lab.instances["client"], DeviceIndex=1
    )
    assert check(lab, "--yes") == 1
    assert f"would also cut off {other['NetworkInterfaceId']}" in capsys.readouterr().err
    lab.ec2.create_tags(Resources=[lab.instances["db-02"]], Tags=[{"Key": "kagemusha", "Value": "shop"}])
    assert check(lab, "--yes") == 1
    assert "of db-02 does not belong to the lab" in capsys.readouterr().err
    assert not lab.changes


@pytest.mark.parametrize("operation", [START, ATTACH])
def test_check_refuses_user_who_could_not_undo_a_fault(
    lab: LabEndpoint, aws_server: AwsServer, operation: str, capsys: pytest.CaptureFixture[str]
) -> None:
    denial = Rule(operation=operation, key=USER_KEY, fault="error", status=403, code="UnauthorizedOperation")
    aws_server.control.set_faults(denial)
    assert check(lab, "--yes") == 1
    assert "UnauthorizedOperation" in capsys.readouterr().err
    assert not lab.changes


def test_bad_directory_is_reported(lab: LabEndpoint, capsys: pytest.CaptureFixture[str]) -> None:
    def fails_with(error: str) -> bool:
        return check(lab, "--yes") == 1 and error in capsys.readouterr().err

    with exclusive(lab.directory):
        assert fails_with("another check is running")
    log = lab.directory / FILE_NAME
    log.write_text('{"vpc_id": "vpc-1", "first_owner": "db-01", "stopped": "db-01"}')
    assert fails_with("was written for another lab, in vpc-1")
    log.write_text("{")
    assert fails_with(f"cannot read {log}")
    log.unlink()
    del lab.outputs["service"]
    lab.write_outputs()
    assert fails_with("missing required field `service`")
    (lab.directory / "outputs.json").unlink()
    assert fails_with("`terraform output` failed")
    assert not lab.changes


@pytest.mark.parametrize(
    ("output", "error"),
    [
        (measurement(outage_ms=None), "the service did not return for the client"),
        (measurement(lost_writes=2), "lost acknowledged writes (at least 2)"),
        ("", "the client returned no measurement"),
    ],
)
def test_bad_measurement_fails_check(
    lab: LabEndpoint, hosts: SimulatedHosts, output: str, error: str
) -> None:
    hosts.measurements = [measurement(), measurement(), output]
    assert check(lab, "--yes") == 1
    assert outcomes(lab) == ["passed", "failed", "not-run"]
    assert error in report(lab)["errors"][0]
    assert (report(lab)["passed"], report(lab)["restored"]) == (False, True)


def test_missing_takeover_fails_check(lab: LabEndpoint, hosts: SimulatedHosts) -> None:
    hosts.fails_over = False
    assert check(lab, "--yes", "--timeout", "100ms") == 1
    assert "waiting for groupware to be in service on db-01" in report(lab)["errors"][0]


def once_after(operation: str, action: Callable[[], object]) -> Callable[[str], None]:
    """Return a hook for `LabEndpoint.after_change` that calls `action` after the first `operation`."""
    pending = [action]

    def hook(applied: str) -> None:
        if applied == operation and pending:
            pending.pop()()

    return hook


@pytest.mark.parametrize(
    ("operation", "number"), [(STOP, signal.SIGINT), (CREATE, signal.SIGTERM), (ATTACH, signal.SIGINT)]
)
def test_interrupted_check_restores_lab(lab: LabEndpoint, operation: str, number: signal.Signals) -> None:
    lab.after_change = once_after(operation, lambda: os.kill(os.getpid(), number))
    assert check(lab, "--yes") == 130
    assert (report(lab)["passed"], report(lab)["restored"]) == (False, True)


@pytest.mark.slow
@pytest.mark.parametrize("operation", [STOP, ATTACH])
def test_next_run_restores_lab_after_kill(lab: LabEndpoint, operation: str) -> None:
    lab.after_change = once_after(operation, lambda: process.kill())  # noqa: PLW0108 (defined below)
    argv = [*GUARDED_KAGE, "lab", "check", str(lab.directory), "--yes"]
    with subprocess.Popen(argv, env=lab.environment()) as process:
        assert process.wait(120) == -signal.SIGKILL
    assert lab.changes[-1][0] == operation
    assert check(lab, "--dry-run") == 1
    assert lab.changes[-1][0] == operation
    assert check(lab, "--undo" if operation == STOP else "--yes") == 0
