"""Tests of starts and planned stops that outlast their timeouts, with real agents in virtual time.

The default timeouts are divided by ten: a stop has 12 s, and a start has 30 s.
"""

import asyncio
import json
import math
import re
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.config.tables import ResourceTable
from agent.core.text.output import find_output
from agent.executor.checks.other_clients import OtherClients
from agent.executor.checks.probe import Probe, Symptom
from agent.executor.processes import work_meter
from agent.executor.processes.work_meter import Work
from agent.health.diagnosis.investigation import Investigator
from agent.notify import notifier
from agent.terminal import exits
from recovery_kits.contract import Check
from recovery_kits.sdk.traces import LeavesTraces, Traces
from recovery_kits.sdk.workload import ShowsWorkload, Workload
from tests.health.incidents.test_incidents import PAGER, Pager
from tests.support.virtual_cluster import cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

CORE_LIMITS = ResourceTable.core_limits
LOSS = "so data that it had not saved may be lost"
SLOW_STOP = r"^warning: on a, app-db (has not stopped yet|is still stopping)"
KILLED = "app-db was killed during the stop, so unsaved data may be lost"
IDLE = "planned work had to kill app-db, which was idle but did not exit"


@pytest.fixture(autouse=True)
def application(monkeypatch):
    """Return the rates at which the application works, and the duration of its next start."""
    application = SimpleNamespace(cpu_ns=1, disk_bytes=0, requests_time=False, start_s=0)
    vars(application).update(written_bytes=0, read_bytes=0, is_unit=False)
    vars(application).update(stop_timeout_s=math.inf, command_pids=())

    class ObservedKit(VirtualKit, ShowsWorkload, LeavesTraces):
        brings = ()
        deadline_s = math.inf

        @property
        def obeys_stop_timeout(self):
            return application.is_unit

        def traces(self):
            return Traces()

        async def restore(self):
            await super().restore()
            start_s, application.start_s = application.start_s, 0
            await asyncio.sleep(start_s)

        async def remove(self):
            self.deadline_s = time.monotonic() + application.stop_timeout_s
            try:
                async with asyncio.timeout(min(application.stop_timeout_s, 86_400)):
                    await super().remove()
            except TimeoutError:
                await self.force_remove()

        async def force_remove(self):
            self.tools.report_kill("killed")
            await super().force_remove()

        async def find_workload(self, _action):
            return Workload(
                [1],
                application.command_pids,
                application.requests_time,
                self.deadline_s,
            )

    def read_counters(_pid):
        seconds = int(time.monotonic())
        rates = (application.cpu_ns, application.disk_bytes)
        written_bytes = seconds * application.written_bytes
        read_bytes = seconds * application.read_bytes
        return Work(*(seconds * rate for rate in rates), written_bytes=written_bytes, read_bytes=read_bytes)

    def core_limits(table, original=ResourceTable.core_limits):
        return replace(original(table), remove_ms=12_000, restore_ms=30_000, recover_ms=30_000)

    monkeypatch.setattr("tests.support.virtual_cluster.system.VirtualKit", ObservedKit)
    monkeypatch.setattr("agent.terminal.waiting.polling.POLL_INTERVAL_S", 1.0)
    monkeypatch.setattr(work_meter, "_read_counters", read_counters)
    monkeypatch.setattr(ResourceTable, "core_limits", core_limits)
    return application


def durations_s(host, action):
    notices = [entry.notice for entry in host.notices("action-finished")]
    return [round(notice.took_ms / 1_000) for notice in notices if notice.action.value == action]


@pytest.mark.parametrize(
    "command", ["switchover app", "restart app-db", "stop app", "stop app-db", "maintenance on a --move"]
)
def test_planned_stop_and_its_command_wait_for_active_application(command) -> None:
    async def scenario(cluster):
        await cluster.start(
            cluster_toml(stop="65s" if "--move" in command else "15s") + resource_toml("app", "other")
        )
        result = await cluster["a" if "--move" in command else "b"].kage(*command.split())
        assert result.code == 0
        assert all(re.search(SLOW_STOP, text) for text in result.stderr.split("kage: ")[1:]), result.stderr
        assert "app-db" in [entry.detail for entry in cluster.happened("stopped")]
        assert not cluster.happened("forced", "fenced")
        assert len(cluster["a"].notices("action-prolonged")) == 1
        assert not cluster["a"].status().conditions

    simulate(scenario)


def test_explicit_timeout_of_command_ends_only_its_wait() -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="20s"))
        assert "timed out" in (await cluster["a"].kage("leave", "--timeout", "5s")).stderr
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])
        assert not cluster.happened("forced")

    simulate(scenario)


@pytest.mark.parametrize("node", "ab")
def test_ordinary_stop_extends_default_timeout_of_command(monkeypatch, node) -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="65s") + 'timeouts.remove = "2min"')
        assert (await cluster[node].kage("maintenance", "on", "a", "--move")).code == exits.OK

    monkeypatch.setattr(ResourceTable, "core_limits", CORE_LIMITS)
    simulate(scenario)


@pytest.mark.parametrize(("pages_per_s", "is_killed"), [(10_000, False), (0, True)])
def test_stop_that_waits_in_fsync_continues_while_the_disk_works(monkeypatch, pages_per_s, is_killed):
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="20s"))
        assert (LOSS in (await cluster["a"].kage("switchover")).stderr) == is_killed

    monkeypatch.setattr(work_meter, "_read_counters", lambda _pid: Work(awaits_disk=True))
    monkeypatch.setattr(work_meter, "_read_flushed_pages", lambda: int(time.monotonic() * pages_per_s))
    simulate(scenario)


@pytest.mark.long
def test_configuration_change_waits_for_active_application() -> None:
    async def scenario(cluster):
        text = cluster_toml(stop="90s")
        await cluster.start(text)
        file = cluster["b"].config_file.with_name("new.toml")
        file.write_text(text.replace('id = "app-db"', 'id = "other"'))
        result = await cluster["b"].kage("config", "apply", str(file))
        assert result.code == 0, result
        await cluster.until(lambda: cluster.hosts_running("other"))

    simulate(scenario)


@pytest.mark.long
def test_shutdown_of_all_hosts_keeps_order_and_votes_during_prolonged_stop() -> None:
    async def scenario(cluster):
        text = cluster_toml("abc", hierarchies={"base": "b"})
        text += '[hierarchy.app]\nnodes = ["a"]\nwaits_for = ["base"]\n'
        await cluster.start(text + resource_toml("app", "app-db", stop="70s"))
        await asyncio.gather(*(cluster[name].shut_down() for name in "abc"))
        assert not cluster.happened("forced", "fenced")
        assert [entry.detail for entry in cluster.happened("stopped")] == ["app-db", "base-db"]
        assert not any("dismiss" in line for line in cluster.trace)

    simulate(scenario)


def test_stopping_agent_finishes_prolonged_stop() -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="45s"))
        await cluster["a"].kage("switchover", "--no-wait")
        await cluster["a"].stop_agent()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"], 20)
        assert not cluster.happened("forced", "fenced")

    simulate(scenario)


@pytest.mark.parametrize(
    "command", ["switchover", "leave", "maintenance on a --move", "stop --all", "drill switchover app --yes"]
)
def test_frozen_stop_is_killed_in_time_and_reported(application, command) -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="1h"))
        application.cpu_ns = 0
        assert LOSS in (await cluster["a"].kage(*command.split())).stderr
        assert durations_s(cluster["a"], "remove")[-1] == 12
        assert cluster["a"].notices("stop-forced")[-1].notice.severity.value == "alarm"

    simulate(scenario)


@pytest.mark.parametrize(("setting", "seconds"), [('timeouts.remove = "2min"', 12), ("", 25)])
def test_active_stop_ends_at_explicit_timeout_or_maximum(monkeypatch, setting, seconds) -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="1h") + setting)
        assert LOSS in (await cluster["b"].kage("switchover")).stderr
        assert durations_s(cluster["a"], "remove")[-1] == seconds
        assert "idle" not in cluster["a"].notices("stop-forced")[-1].notice.text

    monkeypatch.setattr("agent.core.model.MAX_PROLONGED_STOP_MS", 25_000)
    simulate(scenario)


@pytest.mark.parametrize("is_planned", [False, True])
def test_stop_of_failed_application_is_not_prolonged(is_planned) -> None:
    async def scenario(cluster):
        settings = f"local_recovery = false\nfailover = {str(not is_planned).lower()}"
        await cluster.start(cluster_toml(stop="1h") + settings)
        cluster["a"].broken.add("app-db")
        await cluster.until(lambda: cluster["a"].notices("resource-failed"))
        if is_planned:
            await cluster["a"].kage("stop", "app", "--no-wait")
        await cluster.until(lambda: cluster.happened("forced"), 14)
        assert len(cluster["a"].notices("stop-forced")) == 1 + is_planned

    simulate(scenario)


def test_lost_lease_ends_prolonged_stop() -> None:
    async def scenario(cluster):
        settings = 'on_authority_lost = "stop"\nstop_timeout = "20s"'
        await cluster.start(cluster_toml("abc", stop="1h", settings=settings))
        await cluster["a"].kage("switchover", "--no-wait")
        await cluster.until(lambda: cluster["a"].notices("action-prolonged"))
        cluster.network.isolate("a")
        await cluster.until(lambda: cluster.happened("forced"), 10)
        assert not cluster.happened("fenced")

    simulate(scenario)


def test_operator_sees_and_ends_wait_on_any_node() -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="1h"))
        end_wait = ("recover", "app-db", "--end-wait")
        switchover = asyncio.create_task(cluster["a"].kage("switchover"))
        await asyncio.sleep(3)
        assert "has outlasted its timeout" in (await cluster["b"].kage(*end_wait)).stderr
        await asyncio.sleep(15)
        for name in "ab":
            status = await run_kage(cluster[name], "status")
            assert (status.count(" ".join(end_wait)), "No action is needed" in status) == (1, False)
        assert (await cluster["b"].kage(*end_wait)).code == 0
        assert LOSS in (await switchover).stderr
        assert cluster.hosts_running("app-db") == ["b"]
        assert (await cluster["b"].kage(*end_wait)).code == 1

    simulate(scenario)


@pytest.mark.parametrize(
    ("behaviour", "setting", "seconds"),
    [
        pytest.param({"disk_bytes": 1 << 20}, "", 40, id="recovering"),
        pytest.param({"requests_time": True}, "", 40, id="extending"),
        pytest.param({"cpu_ns": 10**9, "disk_bytes": 4_096}, "", 30, id="spinning-and-logging"),
        pytest.param({"disk_bytes": 1 << 20}, 'timeouts.restore = "5min"', 30, id="explicit"),
        pytest.param({"disk_bytes": 1 << 20}, 'timeouts.max_restore = "35s"', 35, id="maximum"),
    ],
)
def test_start_outlasts_default_timeout_only_with_progress(application, behaviour, setting, seconds) -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml() + setting)
        vars(application).update(behaviour, start_s=40)
        assert (await cluster["a"].kage("switchover")).code == (0 if seconds == 40 else 1)
        assert durations_s(cluster["b"], "restore") == [seconds]

    simulate(scenario)


@pytest.fixture
def logged(monkeypatch):
    """Let the application log a few lines, and return the decisive one."""

    async def read_logs(_self, _subject, findings):
        findings.lines += ["Saving", "12:00:00 Error trying to save, can't exit", "Ready"]

    monkeypatch.setattr(Investigator, "_read_logs", read_logs)
    return "Error trying to save, can't exit"


async def run_kage(host, command):
    """Return all output of a command as one line."""
    result = await host.kage(*command.split())
    return " ".join((result.stdout + result.stderr).split())


@pytest.mark.parametrize(
    ("command", "setting", "stop_timeout_s", "prediction"),
    [
        ("switchover", "", math.inf, "It will be killed by {}, unless it is still working then"),
        ("switchover", 'timeouts.remove = "2min"', math.inf, "It will be killed by {}"),
        ("switchover", "", 25, "It will be killed at {}, when its own stop timeout ends"),
        ("stop app-db", "", math.inf, "Its stop will time out at {}, unless it is still working then"),
    ],
)
def test_slow_stop_shows_last_message_and_time_of_kill(
    monkeypatch, application, logged, *, command, setting, stop_timeout_s, prediction
) -> None:
    async def scenario(cluster):
        await cluster.start(
            cluster_toml(stop="1h") + resource_toml("app", "other") * ("stop" in command) + setting
        )
        waiting = asyncio.create_task(run_kage(cluster["b"], command))
        await asyncio.sleep(4)
        assert "not stopped yet" not in await run_kage(cluster["a"], "status")
        await asyncio.sleep(10)
        statuses = [await run_kage(cluster[name], "status") for name in "ab"]
        output = await waiting
        finished = cluster["a"].notices("action-finished")
        end_time = next(
            entry.time
            for entry in finished
            if entry.notice.action.value == "remove" and entry.notice.tag == "app-db"
        )
        moments = (time.strftime("%H:%M:%S %Z", time.localtime(end_time - lag_s)) for lag_s in (0, 0.5))
        start = f"app-db has not stopped yet. It has logged “{logged}”. "
        expected = [start + prediction.format(moment) for moment in moments]
        for text in (output, *statuses):
            assert any(text.count(sentence) == 1 for sentence in expected), text
            assert text.count("unless it is") == prediction.count("unless it is")
            assert "No action is needed" not in text
        assert not cluster["a"].notices("action-prolonged")
        assert not cluster["a"].status().conditions

    vars(application).update(cpu_ns=0, stop_timeout_s=stop_timeout_s)
    monkeypatch.setattr(
        ResourceTable, "core_limits", lambda table: replace(CORE_LIMITS(table), remove_ms=30_000)
    )
    simulate(scenario)


@pytest.mark.parametrize(
    ("behaviour", "is_idle"),
    [({}, True), ({"stop_timeout_s": 3}, False), ({"command_pids": [1 << 23]}, False)],
)
def test_alarm_quotes_killed_application_and_timeline_shows_kill(application, logged, behaviour, is_idle):
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="1h"))
        await cluster["a"].kage("switchover")
        alarm = cluster["a"].notices("stop-forced")[-1].notice
        assert (logged in alarm.text, IDLE in alarm.text) == (False, is_idle)
        assert logged in find_output(alarm.phrase)
        assert f"“{logged}”" in await run_kage(cluster["b"], "events")
        assert f"planned work had to kill app-db, {LOSS}" in await run_kage(cluster["b"], "timeline")
        assert (await run_kage(cluster["a"], "events")).count("timed out") == (
            "stop_timeout_s" not in behaviour
        )

    vars(application).update(behaviour, cpu_ns=0)
    simulate(scenario)


@pytest.mark.usefixtures("logged")
def test_incident_names_kill_of_application_that_has_logged(monkeypatch, application) -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="1h") + PAGER)
        await cluster["a"].kage("switchover")
        await cluster.until(lambda: pager.states == ["outage/1 open", "outage/1 resolved"], 30)
        assert all(IDLE in line and LOSS in line for line in pager.lines), pager.lines

    pager = Pager()
    monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: pager)
    application.cpu_ns = 0
    simulate(scenario)


@pytest.mark.parametrize("cpu_ns", [0, 1])
def test_waiting_command_shows_last_message_of_application(application, logged, cpu_ns) -> None:
    async def scenario(cluster):
        await cluster.start(cluster_toml(stop="30s"))
        warning = " ".join((await cluster["b"].kage("switchover")).stderr.split())
        assert logged in warning
        assert ("kage recover app-db --end-wait" if cpu_ns else LOSS) in warning

    application.cpu_ns = cpu_ns
    simulate(scenario)


@pytest.mark.parametrize(
    ("symptom", "answers_others", "requests_time", "is_prolonged"),
    [
        pytest.param(Symptom.HUNG, True, False, False, id="access-log"),
        pytest.param(Symptom.HUNG, False, False, True, id="loading-behind-open-port"),
        pytest.param(Symptom.OTHER, True, False, True, id="tcp-check"),
        pytest.param(Symptom.HUNG, True, True, True, id="extending"),
    ],
)
def test_disk_io_prolongs_recovery_unless_only_the_check_hangs(
    monkeypatch, application, symptom, answers_others, requests_time, is_prolonged
) -> None:
    failing = set()

    async def attempt(probe):
        await asyncio.sleep(0.5)
        probe.symptom = symptom
        return Check.failed("timed out") if probe._tools.node in failing else Check.ok()

    async def were_answered(_self, _within_s):
        return answers_others

    async def scenario(cluster):
        await cluster.start(cluster_toml() + "health-check.port = 80")
        failing.add("a")
        await asyncio.sleep(80)
        assert cluster.hosts_running("app-db") == ["a" if is_prolonged else "b"]
        assert bool(cluster["a"].notices("action-prolonged")) == is_prolonged

    vars(application).update(disk_bytes=1 << 20, requests_time=requests_time)
    monkeypatch.setattr(Probe, "attempt", attempt)
    monkeypatch.setattr(OtherClients, "were_answered", were_answered)
    simulate(scenario)


@pytest.mark.parametrize(
    ("symptom", "behaviour", "setting", "is_prolonged"),
    [
        pytest.param(Symptom.UNAVAILABLE, {}, "", True, id="loading"),
        pytest.param(Symptom.UNAVAILABLE, {"read_bytes": 0}, "", False, id="access-log"),
        pytest.param(Symptom.UNAVAILABLE, {"written_bytes": 1 << 18}, "", False, id="serving-files"),
        pytest.param(Symptom.UNAVAILABLE, {}, ', start_timeout = "40s"', False, id="start-timeout"),
        pytest.param(Symptom.GATEWAY, {}, "", False, id="other-status"),
    ],
)
def test_only_loading_prolongs_start_that_answers_503(
    monkeypatch, application, *, symptom, behaviour, setting, is_prolonged
) -> None:
    async def attempt(probe):
        probe.symptom = symptom
        return Check.failed("unavailable") if probe._tools.node == "b" else Check.ok()

    async def scenario(cluster):
        await cluster.start(f"{cluster_toml()}health-check = {{ port = 80{setting} }}")
        await cluster["a"].kage("switchover", "--no-wait")
        await asyncio.sleep(60)
        assert cluster.hosts_running("app-db") == ["b" if is_prolonged else "a"]
        assert bool(cluster["b"].notices("action-prolonged")) == is_prolonged

    rates = {"disk_bytes": 2 << 20, "read_bytes": 1 << 20, "written_bytes": 10_000}
    vars(application).update(rates | behaviour)
    monkeypatch.setattr(Probe, "attempt", attempt)
    simulate(scenario)


PLANNED_COMMANDS = [
    "switchover",
    "restart app-db",
    "restart app --hierarchy",
    "stop app --hierarchy",
    "stop app-db",
    "stop --all",
    "leave",
    "maintenance on a --move",
    "maintenance on app --stop",
    "drill switchover app --yes",
    "config apply FILE",
]


async def run_planned_work(cluster, command, stop):
    """Start a cluster whose application needs `stop` to stop, and return the result of a command."""
    text = cluster_toml(stop=stop) + resource_toml("app", "other")
    await cluster.start(text)
    file = cluster["a"].config_file.with_name("new.toml")
    file.write_text(text.replace('id = "app-db"', 'id = "new"'))
    return await cluster["a"].kage(*command.replace("FILE", str(file)).split())


class TestQuietUnit:
    """The stops of an application that uses no CPU time, and whose kit obeys its supervisor."""

    @pytest.fixture(autouse=True)
    def _quiet_unit(self, application):
        vars(application).update(is_unit=True, cpu_ns=0)

    @pytest.mark.parametrize("command", PLANNED_COMMANDS)
    def test_planned_work_waits_for_it(self, command) -> None:
        async def scenario(cluster):
            result = await run_planned_work(cluster, command, "20s")
            assert (result.code, "was killed" in result.stdout) == (0, False), result
            assert "app-db" in [entry.detail for entry in cluster.happened("stopped")]
            assert not cluster.happened("forced", "fenced")

        simulate(scenario)

    @pytest.mark.parametrize("defaults", ["0.5", "0.6", "0.7"])
    def test_stop_ends_at_maximum_with_any_defaults(self, monkeypatch, defaults) -> None:
        async def scenario(cluster):
            header = "[hierarchy.app]\n"
            await cluster.start(cluster_toml(stop="1h").replace(header, f'{header}defaults = "{defaults}"\n'))
            assert (await cluster["b"].kage("switchover")).stdout.splitlines()[-1] == KILLED
            assert durations_s(cluster["a"], "remove")[-1] == 25
            assert "idle" not in cluster["a"].notices("stop-forced")[-1].notice.text

        monkeypatch.setattr("agent.core.model.MAX_PROLONGED_STOP_MS", 25_000)
        simulate(scenario)

    def test_configured_timeout_limits_stop(self) -> None:
        async def scenario(cluster):
            await cluster.start(cluster_toml(stop="30s") + 'timeouts.remove = "2min"')
            assert (await cluster["b"].kage("switchover")).stdout.splitlines()[-1] == KILLED
            assert durations_s(cluster["a"], "remove")[-1] == 12

        simulate(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("is_shutdown", [False, True])
    def test_leave_outlasts_its_own_timeout_and_that_of_shutdown_unit(self, is_shutdown) -> None:
        async def scenario(cluster):
            await cluster.start(cluster_toml(stop="6min"))
            if is_shutdown:
                await cluster["a"].shut_down()
            else:
                assert (await cluster["a"].kage("leave")).code == 0
            assert cluster.hosts_running("app-db") == ["b"]
            assert not cluster.happened("forced", "fenced")

        simulate(scenario)

    @pytest.mark.parametrize("command", PLANNED_COMMANDS)
    def test_last_line_reports_kill_by_supervisor(self, application, command) -> None:
        async def scenario(cluster):
            result = await run_planned_work(cluster, command, "1h")
            assert (result.code, result.stdout.splitlines()[-1]) == (0, KILLED), result

        application.stop_timeout_s = 3
        simulate(scenario)

    @pytest.mark.parametrize("command", ["switchover", "leave", "stop --all", "maintenance on app --stop"])
    def test_json_output_lists_killed_application(self, application, command) -> None:
        async def scenario(cluster):
            result = await run_planned_work(cluster, f"{command} --json", "1h")
            assert json.loads(result.stdout)["killed"] == ["app-db"]

        application.stop_timeout_s = 3
        simulate(scenario)

    def test_last_line_omits_kill_in_concurrent_move(self, application) -> None:
        async def scenario(cluster):
            text = cluster_toml(stop="1h") + '[hierarchy.web]\nnodes = ["a", "b"]\n'
            await cluster.start(text + resource_toml("web", "server", stop="2s", start="5s"))
            app, web = await asyncio.gather(
                *(cluster["a"].kage("switchover", name) for name in ("app", "web"))
            )
            assert (KILLED in app.stdout, LOSS in web.stderr, "killed" in web.stdout) == (True, True, False)

        application.stop_timeout_s = 3
        simulate(scenario)

    @pytest.mark.parametrize("command", ["", "stop app --hierarchy", "stop app-db", "restart app-db"])
    def test_failed_application_gets_default_timeout(self, command) -> None:
        async def scenario(cluster):
            settings = f"local_recovery = false\nfailover = {str(not command).lower()}\n"
            await cluster.start(cluster_toml(stop="1h") + settings + resource_toml("app", "other"))
            cluster["a"].broken.add("app-db")
            await cluster.until(lambda: cluster["a"].notices("resource-failed"))
            if command:
                await cluster["a"].kage(*command.split(), "--timeout", "1s")
            await cluster.until(lambda: 12 in durations_s(cluster["a"], "remove"), 14)
            assert not cluster["a"].notices("action-prolonged")

        simulate(scenario)

    def test_application_that_has_recovered_is_awaited(self) -> None:
        async def scenario(cluster):
            await cluster.start(cluster_toml(stop="20s") + "local_recovery = false\nfailover = false")
            cluster["a"].broken.add("app-db")
            await cluster.until(lambda: cluster["a"].notices("resource-failed"))
            cluster["a"].broken.clear()
            await cluster.until(lambda: cluster["a"].notices("resource-recovered"))
            assert (await cluster["a"].kage("switchover")).code == 0
            assert not cluster.happened("forced")

        simulate(scenario)

    def test_lost_lease_ends_stop(self) -> None:
        test_lost_lease_ends_prolonged_stop()

    def test_operator_ends_wait(self) -> None:
        test_operator_sees_and_ends_wait_on_any_node()

    @pytest.mark.parametrize(
        ("stop_timeout_s", "limit_s", "prediction"),
        [
            (600, 600, "It will be killed at {}, when its own stop timeout ends"),
            (7_200, 3_600, "It will be killed by {}"),
            (math.inf, 3_600, "It will be killed by {}"),
        ],
    )
    def test_status_shows_last_message_deadline_and_remedy(
        self, application, logged, stop_timeout_s, limit_s, prediction
    ) -> None:
        async def scenario(cluster):
            await cluster.start(cluster_toml(stop="3h"))
            await cluster["a"].kage("switchover", "--no-wait")
            await cluster.until(lambda: cluster["a"].notices("action-prolonged"))
            end_time = cluster["a"].notices("action-prolonged")[0].time - 12 + limit_s
            await asyncio.sleep(6)
            moments = [time.strftime("%H:%M:%S %Z", time.localtime(end_time - lag_s)) for lag_s in (0, 0.5)]
            remedy = "To end the wait and risk its unsaved data, run: kage recover app-db --end-wait"
            expected = [f"It has logged “{logged}”. {prediction.format(when)}. {remedy}" for when in moments]
            for name in "ab":
                status = await run_kage(cluster[name], "status")
                assert any(status.count(text) == 1 for text in expected), status

        application.stop_timeout_s = stop_timeout_s
        simulate(scenario)

    @pytest.mark.parametrize("command", ["switchover", "stop app", "maintenance on app --stop", "shutdown"])
    def test_long_stop_opens_one_incident_without_last_message(self, monkeypatch, logged, command) -> None:
        async def scenario(cluster):
            await cluster.start(cluster_toml(stop="25s") + PAGER)
            host = cluster["a"]
            await (host.shut_down() if command == "shutdown" else host.kage(*command.split()))
            await asyncio.sleep(12)
            outages = [line for line in pager.lines if line.startswith("outage")]
            assert {line.partition(":")[0] for line in outages} == {"outage/1 open", "outage/1 resolved"}
            assert "kage recover app-db --end-wait" in outages[0]
            assert logged not in repr(pager.messages)

        pager = Pager()
        monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: pager)
        simulate(scenario)

    def test_stop_within_default_timeout_does_not_page(self, monkeypatch) -> None:
        async def scenario(cluster):
            await cluster.start(cluster_toml(stop="10s") + PAGER)
            assert (await cluster["a"].kage("switchover")).code == 0
            await asyncio.sleep(12)
            assert pager.lines == []

        pager = Pager()
        monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: pager)
        simulate(scenario)
