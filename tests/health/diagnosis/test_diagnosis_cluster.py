"""The diagnosis in a virtual cluster, whose application has a scripted journal and a scripted disk."""

import asyncio
import json
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from agent.daemon.agent import Agent
from agent.executor.checks.probe import Probe, Symptom
from agent.health.diagnosis import monitor
from agent.health.space import gauge
from recovery_kits.contract import Check, CommandFailed, Storage
from recovery_kits.filesystem.mounts import Mount
from recovery_kits.sdk.traces import Traces
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

pytestmark = pytest.mark.slow

DATA = "/mnt/app-db"
WEB = resource_toml("app", "web", more='depends_on = ["app-db"]\ncheck_interval = "1s"\n')
TYPO = 'nginx: [emerg] unknown directive "lisen" in /etc/nginx/nginx.conf:3'
NO_SPACE = 'PANIC: could not write to file "pg_wal/xlogtemp": No space left on device'


@dataclass
class Application:
    """The output of each start of `web`, and the free space of the filesystem that it depends on."""

    line: str = ""
    free_mib: int = 500
    hangs: bool = False
    commands: list[str] = field(default_factory=list)

    async def run(self, *argv: str, env: Mapping[str, str]) -> str:
        self.commands.append(argv[0])
        if self.hangs:
            await asyncio.Event().wait()
        if argv[0] == "stat":
            return f"{1 << 20} 1000 {self.free_mib} {self.free_mib} 1000 900"
        if "--output=json" in argv:
            stamp = time.strftime("%Y-%m-%d %H:%M:%S UTC")
            return json.dumps({"MESSAGE": f"{stamp} [{len(self.commands)}] {self.line}"})
        return ""


class _KitWithId(type):
    """A metaclass whose classes have the virtual kit with a given ID as their only instance."""

    id: str

    def __instancecheck__(cls, kit: Any) -> bool:
        return bool(kit.parameters.id == cls.id)


@pytest.fixture
def application(monkeypatch: pytest.MonkeyPatch) -> Application:
    application = Application()

    def read_mounts() -> list[Mount]:
        other = Mount("1:1", "/", "/mnt/other", read_only=False, type="xfs", source="/dev/data")
        is_mounted = "app-db" in current_process().host.running
        return (
            [other, Mount("1:1", "/app", DATA, read_only=False, type="xfs", source="/dev/data")]
            if is_mounted
            else []
        )

    monkeypatch.setattr(gauge, "read_mounts", read_mounts)
    monkeypatch.setattr(monitor, "ProvidesStorage", _KitWithId("Disk", (), {"id": "app-db"}))
    monkeypatch.setattr(monitor, "LeavesTraces", _KitWithId("Unit", (), {"id": "web"}))
    monkeypatch.setattr(VirtualKit, "storage", lambda _kit: Storage(root=Path(DATA)), raising=False)
    monkeypatch.setattr(VirtualKit, "traces", lambda _kit: Traces(units=("web.service",)), raising=False)
    monkeypatch.setattr(Agent, "run_program", lambda _agent, *argv, env: application.run(*argv, env=env))
    return application


def list_causes(cluster: VirtualCluster, node: str) -> list[tuple[str, ...]]:
    causes = cluster[node].status().diagnoses
    return [(*cause.nodes, cause.tag, cause.id, *map(str, cause.values.values())) for cause in causes]


async def fail_over(cluster: VirtualCluster) -> None:
    cluster["a"].broken.add("web")
    await cluster.until(lambda: cluster.hosts_running("web") == ["b"])
    await asyncio.sleep(10)


def test_full_disk_outlasts_failover_on_every_node_until_failure_is_cleared(application: Application) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        application.line = NO_SPACE
        application.free_mib = 6
        await fail_over(cluster)
        expected = [("a", "web", "disk-full", DATA)]
        assert list_causes(cluster, "a") == list_causes(cluster, "b") == expected
        assert cluster["b"].status().diagnoses[0].evidence == NO_SPACE
        await cluster["b"].restart_agent()
        await cluster.until(lambda: list_causes(cluster, "b") == expected)
        cluster["a"].broken.clear()
        assert (await cluster["a"].kage("recover", "web")).code == 0
        await cluster.until(lambda: list_causes(cluster, "a") == list_causes(cluster, "b") == [], 10)

    simulate(scenario)


def test_typo_has_one_stable_cause_through_retries_despite_full_disk(application: Application) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        application.line = TYPO
        application.free_mib = 0
        for node in "ab":
            cluster[node].broken.add("web")
        expected = [(node, "web", "log-line", TYPO) for node in "ab"]
        await cluster.until(lambda: list_causes(cluster, "a") == expected)
        for _ in range(60):
            await asyncio.sleep(1)
            assert list_causes(cluster, "a") == list_causes(cluster, "b") == expected
        for node in "ab":
            cluster[node].broken.clear()
        await cluster.until(lambda: cluster.hosts_running("web"))
        owner = cluster.hosts_running("web")[0]
        await cluster.until(lambda: all(cause[0] != owner for cause in list_causes(cluster, "a")), 10)

    simulate(scenario)


def test_causes_of_lost_node_are_not_shown(application: Application) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        await fail_over(cluster)
        assert list_causes(cluster, "b") == [("a", "web", "observed", "web is broken on a")]
        cluster["a"].power_off()
        await cluster.until(lambda: not list_causes(cluster, "b"))

    simulate(scenario)


def test_hung_diagnosis_does_not_delay_failover(application: Application) -> None:
    async def scenario(cluster: VirtualCluster) -> float:
        await cluster.start(cluster_toml() + WEB)
        cluster["a"].broken.add("web")
        broken_s = cluster.now_s
        await cluster.until(lambda: cluster.hosts_running("web") == ["b"])
        took_s = cluster.now_s - broken_s
        await cluster.until(lambda: list_causes(cluster, "b"), 20)
        return took_s

    prompt_s = simulate(scenario)
    application.hangs = True
    assert simulate(scenario) == pytest.approx(prompt_s, abs=0.5)  # The steps time out after 3 s.


def test_healthy_cluster_runs_no_diagnosis(application: Application) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        await asyncio.sleep(30)
        assert application.commands == []
        assert cluster["a"].services.diagnosis.shared.is_settled

    simulate(scenario)


def test_waiting_start_shows_answer_of_its_check(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = [200]

    async def connect(probe: Probe) -> Check:
        return Check.ok() if statuses[-1] == 200 else probe._fail("the status is 404", Symptom.ERROR)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB + 'health-check = { port = 80, path = "/" }\n')
        statuses.append(404)
        cluster["a"].power_off()
        await cluster.until(lambda: list_causes(cluster, "b"))
        assert list_causes(cluster, "b") == [
            ("b", "web", "check-answer", "http://127.0.0.1:80/: the status is 404")
        ]
        assert cluster["b"].status().diagnoses[0].is_waiting
        statuses.append(200)
        await cluster.until(lambda: not list_causes(cluster, "b"), 5)

    monkeypatch.setattr(Probe, "_connect", connect)
    simulate(scenario)


def test_start_that_times_out_reports_answer_of_its_check_first(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(probe: Probe) -> Check:
        is_well = current_process().host.name == "a"
        return Check.ok() if is_well else probe._fail("the status is 404", Symptom.ERROR)

    async def scenario(cluster: VirtualCluster) -> None:
        check = 'health-check = { port = 80, path = "/" }\ntimeouts = { restore = "10s" }\n'
        await cluster.start(cluster_toml() + WEB + check)
        cluster["a"].power_off()
        await cluster.until(lambda: cluster["b"].notices("resource-failed"))
        why = cluster["b"].agent.activity.problems["web"].why
        assert why.startswith("the health check of http://127.0.0.1:80/ failed: the status is 404")

    monkeypatch.setattr(Probe, "_connect", connect)
    simulate(scenario)


@pytest.mark.parametrize(
    ("code", "expected"), [(10, [("a", "web", "certificate-expired", "http://127.0.0.1:80/")]), (62, [])]
)
def test_inconclusive_check_has_cause_only_if_certificate_has_expired(
    application: Application, monkeypatch: pytest.MonkeyPatch, code: int, expected: list[tuple[str, ...]]
) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code = code
    error.verify_message = "it is invalid"
    errors = list[Exception]()

    async def connect(_probe: Probe) -> Check:
        if errors:
            raise errors[0].with_traceback(None)
        return Check.ok()

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB + 'health-check = { port = 80, path = "/" }\n')
        errors.append(error)
        await asyncio.sleep(30)
        assert list_causes(cluster, "b") == expected
        errors.clear()
        await cluster.until(lambda: not list_causes(cluster, "b"), 30)

    monkeypatch.setattr(Probe, "_connect", connect)
    simulate(scenario)


def test_output_of_command_that_precedes_start_is_quoted(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore = VirtualKit.restore

    async def test_settings_first(kit: VirtualKit) -> None:
        if kit.parameters.id in current_process().host.broken:
            raise kit.error("restore", "it has failed") from CommandFailed(
                ["web", "-t"], 1, f"{TYPO}\nfailed"
            )
        await restore(kit)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        await fail_over(cluster)
        assert list_causes(cluster, "b") == [("a", "web", "log-line", TYPO)]

    monkeypatch.setattr(VirtualKit, "restore", test_settings_first)
    simulate(scenario)


def test_resource_that_calls_aws_is_not_blamed_on_full_disk_or_its_own_log(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore = VirtualKit.restore

    async def log_first(kit: VirtualKit) -> None:
        kit.tools.log("ERROR: cannot read the cache")
        await restore(kit)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + WEB)
        application.free_mib = 0
        for node in "ab":
            cluster[node].agent.kits["web"].aws_services = ("ec2",)
        await fail_over(cluster)
        assert list_causes(cluster, "b") == [("a", "web", "observed", "web is broken on a")]

    monkeypatch.setattr(VirtualKit, "restore", log_first)
    monkeypatch.setattr(monitor, "LeavesTraces", _KitWithId("Unit", (), {"id": "none"}))
    simulate(scenario)
