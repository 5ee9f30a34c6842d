"""Pauses or interrupts each guided operation in each phase, and runs every changing command on both nodes."""

import asyncio
from itertools import product
from random import Random
from unittest.mock import Mock

import pytest

from agent.api.reports.operation_record import move_journal_path
from agent.backups.restore.exchange import Exchange
from agent.backups.restore.procedure import Restore
from agent.core.policy.planned import maintenance_renewal
from agent.core.protocol_version import CURRENT_VERSION
from agent.guided import steps
from agent.guided.hosts.tree_copy import TreeCopy
from agent.guided.outage import REPETITION_VARIABLE
from agent.protect.cluster import BaseCluster
from agent.protect.data import growth
from agent.protect.data.growth import Growth
from agent.protect.data.migration import Migration
from agent.protect.procedure import Procedure
from agent.protect.unprotect.claims import Claims
from agent.protect.unprotect.service import Planner
from agent.protect.unprotect.withdrawal import Withdrawal
from tests.guided.virtual_application import UNIT, VirtualApplication
from tests.support.virtual_cluster import resource_toml, simulate

pytestmark = pytest.mark.timeout(600)

LAST_PASS = (TreeCopy, "copy_idle")
COPY = [(TreeCopy, "copy_live"), LAST_PASS]
HANDOVER = [*COPY, (Withdrawal, "_stop"), (BaseCluster, "change"), (Planner, "_start"), (Planner, "_enable")]
# Each phase is named after the function with which it begins.
PHASES = {
    "protect": [
        (Procedure, "_migrate"),
        *COPY,
        (Migration, "_mount"),
        (Procedure, "_commit"),
        (BaseCluster, "await_in_service"),
    ],
    "add-directory": [
        *COPY,
        (Growth, "_stop_units"),
        (Migration, "_mount"),
        (BaseCluster, "change"),
        (Growth, "_end_downtime"),
    ],
    "unprotect": HANDOVER,
    "destroy": HANDOVER,
    "restore": [
        (Restore, "_confirm"),
        (Restore, "_stop_service"),
        (Exchange, "replace_data"),
        (Restore, "_request_start"),
    ],
}
COMMANDS = (
    "switchover app",
    "switchover app --force",
    "start app --hierarchy",
    "start app --node b --force",
    "start app-service",
    "start --all",
    "restart app",
    "recover app-service",
    "stop app-service",
    "stop app --hierarchy",
    "stop --all",
    "maintenance on app --stop",
    "maintenance on a --move",
    "drill switchover app --yes --force",
)
TABLE = [
    (operation, phase, fault)
    for operation, phases in PHASES.items()
    for phase, fault in product(phases, ("pause", "kill", "power-cut"))
]
SAMPLE = [("add-directory", LAST_PASS, "pause"), *Random(1).sample(TABLE, 3)]


@pytest.fixture
def app(tmp_path, monkeypatch):
    return VirtualApplication(tmp_path, monkeypatch)


async def prepare(app, cluster, operation):
    await app.start(cluster)
    if operation != "protect":
        await app.must("a", app.command("protect"))
    if operation != "add-directory":
        del app.acknowledged[app.second]
    if operation == "restore":
        app.make_backup()
    await asyncio.sleep(2)


def edit(app, change):
    """Return the command that applies a changed configuration."""
    path = app.mirror.with_name("new.toml")
    path.write_text(change(app.cluster["b"].agent.config.text))
    return f"config apply {path}"


def retune(text):
    return text.replace('type = "xfs"', 'type = "xfs"\ncheck_interval = "7s"')


def assert_finished(app):
    app.write()
    assert app.cluster.hosts_running(UNIT)
    assert [app.cluster[node].status().operations for node in "ab"] == [[], []]


async def run_commands(app, *, is_running):
    cluster = app.cluster
    commands = [f"{words} --timeout 3s" for words in COMMANDS]
    refused = [*map(app.command, PHASES), "recover app --abandon", "leave", edit(app, retune)]
    is_configured = bool(cluster["b"].status().hierarchies)
    attempts = list(product("ab", commands + refused * (is_running and is_configured)))
    cluster.random.shuffle(attempts)
    for node, words in attempts:
        if (node, words) == ("b", "leave"):  # A standby may leave at any time.
            continue
        result = await app.kage(node, words)
        assert "usage:" not in result.stderr
        assert words not in refused or "` is running on " in result.stdout + result.stderr, (words, result)
        if words.startswith("maintenance"):
            await asyncio.sleep(1.5)  # The agents begin a move for maintenance within this time.
            await app.kage(node, "maintenance off --all")
            await asyncio.sleep(0.1)
        status = cluster[node].status()
        is_explained = status.operations or status.hierarchies[0].verdict.tone != "ok"
        assert cluster.hosts_running(UNIT) or is_explained


@pytest.mark.parametrize(
    ("operation", "phase", "fault"),
    [
        pytest.param(
            *row,
            id=f"{row[0]}-{row[1][1]}-{row[2]}",
            marks=pytest.mark.slow if row in SAMPLE else pytest.mark.long,
        )
        for row in TABLE
    ],
)
def test_service_has_all_its_data_or_is_stopped_with_a_reason(app, operation, phase, fault):
    async def scenario(cluster):
        await prepare(app, cluster, operation)
        task = await app.run_until(app.command(operation), *phase)
        if fault == "kill":
            task.cancel()
        elif fault == "power-cut":
            cluster["a"].power_off()
            await asyncio.sleep(20)
            cluster["a"].boot()
            await cluster.until(lambda: cluster["a"].is_up)
        await asyncio.sleep(3)
        for node in "ab":
            if phase == (Restore, "_confirm") and fault != "pause":
                assert cluster[node].status().operations == []
                continue
            (record,) = cluster[node].status().operations
            assert (record.node, record.state) == ("a", "running" if fault == "pause" else "interrupted")
            assert " ".join(record.command.split()[:3]) in (await app.kage(node, "status")).stdout
        await run_commands(app, is_running=fault == "pause")
        app.is_paused = False
        if fault == "pause":
            assert (await task).code == 0
        else:  # The commands that were accepted may have stopped the service or moved it.
            await app.kage("a", "start app --node a --force --timeout 10s")
            await app.kage("a", "start app-service --timeout 3s")
            await app.must("a", app.command(operation))
        assert_finished(app)
        assert not app.has_backup

    simulate(scenario, seed=TABLE.index((operation, phase, fault)))


@pytest.mark.slow
@pytest.mark.parametrize("returns", [False, True])
def test_units_stay_withheld_after_the_maintenance_has_expired(app, monkeypatch, returns):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        await app.run_until(app.command("add-directory"), *LAST_PASS)
        await cluster["b"].restart_agent()
        await cluster["a"].shut_down()
        await cluster.until(lambda: cluster["b"].status().hierarchies[0].owner == "b")
        await asyncio.sleep(5)
        assert not cluster.hosts_running(UNIT)
        assert "was left unfinished on a" in (await app.kage("b", "ready")).stdout
        if not returns:
            del app.acknowledged[app.second]
            assert "may be empty" in await app.must("b", "recover app --abandon")
            await cluster.until(lambda: cluster.hosts_running(UNIT))
        cluster["a"].boot()
        await asyncio.sleep(8)
        if returns:
            await app.must("a", app.command("add-directory"))
        else:
            monkeypatch.setenv(REPETITION_VARIABLE, "0123")
            assert "finished or abandoned" in (await app.kage("a", app.command("add-directory"))).stderr
            monkeypatch.delenv(REPETITION_VARIABLE)
            assert "is not replicated" in await app.must("a", "recover app --abandon")
            assert (app.second / "log").exists()
            assert not move_journal_path(cluster["a"].state_dir, "app").exists()
        assert_finished(app)

    monkeypatch.setattr(growth, "MAINTENANCE_MS", 20_000)
    # The units must stay stopped even without the renewal of the maintenance.
    monkeypatch.setattr(maintenance_renewal, "RENEWAL_VERSION", CURRENT_VERSION + 1)
    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("returns", [False, True])
def test_interrupted_operation_keeps_its_maintenance_until_it_is_finished(app, monkeypatch, returns):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        await app.run_until(app.command("add-directory"), *LAST_PASS)
        await cluster["a"].shut_down()
        await asyncio.sleep(90)
        assert cluster["b"].status().hierarchies[0].maintenance.renewed
        assert not cluster.hosts_running(UNIT)
        if returns:
            cluster["a"].boot()
            await asyncio.sleep(8)
            await app.must("a", app.command("add-directory"))
            assert_finished(app)
        else:
            del app.acknowledged[app.second]
            assert "may be empty" in await app.must("b", "recover app --abandon")
            await app.must("b", "maintenance off app")
            await cluster.until(lambda: cluster.hosts_running(UNIT) == ["b"])

    monkeypatch.setattr(growth, "MAINTENANCE_MS", 20_000)
    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["protect", "add-directory", "restore", "unprotect", "destroy"])
def test_last_line_reports_killed_unit(app, operation):
    async def scenario(cluster):
        await prepare(app, cluster, operation)
        app.ignores_stop = True
        output = await app.must("a", app.command(operation))
        assert output.endswith(" was killed during the stop, so unsaved data may be lost\n"), output

    simulate(scenario)


@pytest.mark.slow
def test_plan_is_stale_after_a_change_of_its_own_hierarchy_only(app):
    async def confirm_after(operation, words):
        task = await app.run_until(app.command(operation).removesuffix(" --yes"), steps, "_confirm", None)
        await app.must("b", words)
        app.is_paused = False
        return await task

    async def scenario(cluster):
        await prepare(app, cluster, "unprotect")
        for operation, words, aspect in (
            ("unprotect", edit(app, retune), "configuration"),
            ("destroy", "maintenance on app", "maintenance mode"),
            ("unprotect", "maintenance off app", "maintenance mode"),
            ("add-directory", "switchover app --force", "active node"),
        ):
            assert f"the {aspect} of app has changed" in (await confirm_after(operation, words)).stderr
            assert_finished(app)
        await app.must("a", "switchover app --force")
        web = '\n[hierarchy.web]\nnodes = ["b"]\n' + resource_toml("web", "httpd")
        assert (await confirm_after("add-directory", edit(app, lambda text: text + web))).code == 0

    simulate(scenario)


@pytest.mark.slow
def test_commit_is_rolled_back_after_a_change_that_another_node_has_admitted(app, monkeypatch):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        task = await app.run_until(app.command("add-directory"), *LAST_PASS)
        text = cluster["b"].agent.config.text
        cluster["b"].edit_config(retune(text))
        assert "` is running on a" in (await app.kage("b", "config reload")).stderr
        cluster["b"].edit_config(text)
        monkeypatch.setattr(
            cluster["b"].services.reloader, "check_operations", lambda _: asyncio.sleep(0, "")
        )
        await app.must("b", edit(app, retune))
        app.is_paused = False
        assert "app has changed since the plan was made" in (await task).stderr
        assert_finished(app)

    simulate(scenario)


@pytest.mark.slow
def test_commit_waits_for_a_concurrent_change_of_another_hierarchy(app):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        web = '\n[hierarchy.web]\nnodes = ["b"]\n' + resource_toml("web", "httpd")
        task = await app.run_until(app.command("add-directory"), BaseCluster, "_require_planned")
        await app.must("b", edit(app, lambda text: text + web))
        app.is_paused = False
        assert (await task).code == 0
        assert len(cluster["a"].status().hierarchies) == 2
        assert_finished(app)

    simulate(scenario)


@pytest.mark.slow
def test_rollback_needs_no_agent_and_leaves_a_record_that_a_repetition_ends(app, monkeypatch):
    async def scenario(cluster):
        await prepare(app, cluster, "protect")
        with monkeypatch.context() as patch:
            patch.setattr(Migration, "_mount", Mock(side_effect=steps.StepError("injected")))
            task = await app.run_until(app.command("protect"), *LAST_PASS)
            await cluster["a"].stop_agent()
            app.is_paused = False
            assert "runs and boots on a as it did before" in (await task).stderr
        cluster["a"].start_agent()
        await asyncio.sleep(5)
        assert [record.is_pinned for record in cluster["b"].status().operations] == [False]
        await app.must("a", app.command("protect"))
        assert_finished(app)

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phase", "lacks_data"), [((Migration, "_seal"), True), ((Growth, "_end_downtime"), False)]
)
def test_repetition_ends_the_downtime_of_an_abandoned_run(app, phase, lacks_data):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        (await app.run_until(app.command("add-directory"), *phase)).cancel()
        await asyncio.sleep(3)
        cluster["a"].power_off()
        await asyncio.sleep(5)
        response = await app.must("b", "recover app --abandon")
        cluster["a"].boot()
        await asyncio.sleep(8)
        await app.must("a", app.command("add-directory"))
        assert_finished(app)
        assert cluster["a"].status().hierarchies[0].maintenance is None
        assert ("may be empty" in response) == lacks_data

    simulate(scenario)


@pytest.mark.slow
def test_repetition_ends_a_record_whose_end_the_agent_has_missed(app):
    async def scenario(cluster):
        await prepare(app, cluster, "unprotect")
        task = await app.run_until(app.command("unprotect"), Claims, "end")
        await cluster["a"].stop_agent()
        app.is_paused = False
        await task
        cluster["a"].start_agent()
        await asyncio.sleep(8)
        await app.must("a", app.command("unprotect"))
        assert_finished(app)

    simulate(scenario)


@pytest.mark.slow
def test_unit_that_was_stopped_during_the_prompt_stays_stopped(app):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        command = app.command("add-directory").removesuffix(" --yes")
        task = await app.run_until(command, steps, "_confirm", None)
        await app.must("b", "stop app-service")
        app.is_paused = False
        assert "app-service is not in service" in (await task).stderr
        assert not cluster.hosts_running(UNIT)
        assert cluster["a"].status().operations == []

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("phase", "is_allowed"), [(COPY[0], True), (LAST_PASS, False)])
def test_interrupted_addition_allows_a_restart_only_before_its_downtime(app, phase, is_allowed):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        (await app.run_until(app.command("add-directory"), *phase)).cancel()
        await asyncio.sleep(3)
        for words in ("restart app-service", "restart app"):
            assert ((await app.kage("b", words)).code == 0) == is_allowed
            assert list(cluster.hosts_running(UNIT)) == ["a"] * is_allowed
        assert "left unfinished" in (await app.kage("b", "switchover app --force")).stderr
        await app.must("a", app.command("add-directory"))
        assert_finished(app)

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_killed_restore_is_unfinished_only_if_it_has_left_a_journal_or_a_marker(app, is_stopped):
    async def is_advised_after_kill(function):
        app.is_paused = False
        (await app.run_until(app.command("restore"), Restore, function)).cancel()
        await asyncio.sleep(3)
        return "kage mirror restore" in (await app.kage("b", "status")).stdout

    async def scenario(cluster):
        await prepare(app, cluster, "restore")
        if is_stopped:
            await app.must("a", "stop app --hierarchy")
        assert await is_advised_after_kill("_confirm") == is_stopped
        assert await is_advised_after_kill("_stage")
        assert await is_advised_after_kill("_confirm")

    simulate(scenario)


@pytest.mark.slow
def test_stop_and_start_do_not_move_a_service_away_from_an_interrupted_addition(app):
    async def scenario(cluster):
        await prepare(app, cluster, "add-directory")
        await app.must("a", edit(app, lambda text: text.replace('["a", "b"]', '["b", "a"]')))
        (await app.run_until(app.command("add-directory"), *COPY[0])).cancel()
        await asyncio.sleep(3)
        await app.must("b", "stop app --hierarchy")
        assert "left unfinished" in (await app.kage("b", "start app --node b --force")).stderr
        await app.must("b", "start app --hierarchy")
        assert list(cluster.hosts_running(UNIT)) == ["a"]

    simulate(scenario)
