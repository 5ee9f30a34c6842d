"""Tests of single configuration changes, with the real agents and the real `kage` in virtual time."""

import asyncio
import json

from agent.reconfig.participant import ConfigRequest
from agent.runtime.request_status import Status
from agent.terminal import exits
from tests.support.virtual_cluster import (
    VirtualCluster,
    cluster_toml,
    resource_toml,
    simulate,
)

NODES = "abc"
SLOW = resource_toml("app", "slow", stop="25s")


def test_change_with_slow_stop_is_pending_and_then_applied() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("ab", preset="conservative")
        await cluster.start(text + SLOW)
        standby = next(cluster[name] for name in "ab" if "slow" not in cluster[name].running)
        file = standby.config_file.with_name("new.toml")
        file.write_text(text)
        pending = await standby.kage("config", "apply", str(file), "--timeout", "1s", "--json")
        report = json.loads(pending.stdout)
        assert (pending.code, report["outcome"]) == (exits.TIMED_OUT, "pending")
        assert sorted(report["nodes"].values()) == ["committing", "prepared"]
        assert (await standby.kage("config", "wait")).code == exits.OK
        assert [cluster[name].agent.config.text for name in "ab"] == [text, text]
        assert not cluster.hosts_running("slow")

    simulate(scenario)


def test_apply_waits_for_rolling_restart_that_fences_no_node() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        text, file = cluster_toml("ab", paths=2), cluster["b"].config_file.with_name("new.toml")
        file.write_text(text)
        result = await cluster["b"].kage("config", "apply", str(file))
        assert result.code == exits.OK, result
        await cluster.until(lambda: cluster["a"].is_up and cluster["a"].agent.config.text == text)
        assert cluster["b"].agent.config.text == text
        assert not cluster.happened("fenced", "forced", "stopped")

    simulate(scenario)


def test_key_defaults_is_added_changed_and_removed_without_a_restart() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        plain = cluster_toml("ab")
        await cluster.start(plain)
        agents = [cluster[name].agent for name in "ab"]
        file = cluster["b"].config_file.with_name("new.toml")
        for line in ('defaults = "0.7"\n', 'defaults = "0.5"\n', ""):
            text = plain.replace("[hierarchy.app]\n", f"[hierarchy.app]\n{line}")
            file.write_text(text)
            assert (await cluster["b"].kage("config", "apply", str(file))).code == exits.OK
            assert [agent.config.text for agent in agents] == [text, text]
        assert [cluster[name].agent for name in "ab"] == agents
        assert not cluster.happened("stopped")

    simulate(scenario)


def test_change_that_deletes_resources_on_two_owners_is_applied() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(NODES, preset="conservative", hierarchies={"app": "ab", "batch": "ba"})
        await cluster.start(text + SLOW + resource_toml("batch", "job"))
        assert cluster.hosts_running("slow") != cluster.hosts_running("job")
        file = cluster["c"].config_file.with_name("new.toml")
        file.write_text(text)
        result = await cluster["c"].kage("config", "apply", str(file))
        assert result.code == exits.OK, result
        assert {cluster[name].agent.config.text for name in NODES} == {text}

    simulate(scenario)


def test_change_is_rejected_promptly_if_owner_of_deleted_resource_is_away() -> None:
    """Waiting for that owner to stop the resource would block all other changes for minutes."""

    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(NODES, preset="conservative")
        await cluster.start(text + SLOW)
        (owner,) = cluster.hosts_running("slow")
        await cluster[owner].stop_agent()
        await asyncio.sleep(1)
        host = next(cluster[name] for name in NODES if name != owner)
        result = await host.call(host.services.config_coordinator.apply(text, dry_run=False))
        assert result.status is Status.REJECTED, result.text
        assert host.config_file.read_text() == text + SLOW

    simulate(scenario)


def test_timeout_ends_apply_early_and_wait_on_prepared_node_follows_the_same_change() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(NODES, preset="conservative", hierarchies={"app": "c"})
        await cluster.start(text + SLOW)
        file = cluster["a"].config_file.with_name("new.toml")
        file.write_text(f"{text}{SLOW}# an earlier change\n")
        assert (await cluster["a"].kage("config", "apply", str(file))).code == exits.OK
        file.write_text(text)
        since_s = cluster.now_s
        pending = await cluster["a"].kage("config", "apply", str(file), "--timeout", "2s", "--json")
        assert pending.code == exits.TIMED_OUT
        assert cluster.now_s - since_s < 4  # This is virtual time.
        waited = await cluster["b"].kage("config", "wait", "--json")
        assert (waited.code, json.loads(waited.stdout)["change"]) == (0, json.loads(pending.stdout)["change"])
        assert {cluster[name].agent.config.text for name in NODES} == {text}

    simulate(scenario)


def test_wait_follows_a_change_that_is_still_in_its_first_phase() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(NODES)
        await cluster.start(text)
        participant = cluster["b"].services.config_coordinator._participant
        await cluster["b"].call(participant.handle(ConfigRequest("reserve", "a", text=text, attempt="1")))
        waiting = asyncio.create_task(cluster["b"].kage("config", "wait"))
        await asyncio.sleep(5)
        assert not waiting.done()
        assert (await cluster["a"].kage("unextend", "app", "c")).code == exits.OK
        result = await waiting
        assert (result.code, "version: 2" in result.stdout, "validating" in result.stdout) == (0, True, False)

    simulate(scenario)


def test_wait_on_node_that_boots_alone_reports_lack_of_quorum_at_once() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml(NODES))
        assert (await cluster["a"].kage("unextend", "app", "c")).code == exits.OK
        for name in NODES:
            cluster[name].power_off()
        cluster["a"].boot()
        await asyncio.sleep(20)
        since_s = cluster.now_s
        result = await cluster["a"].kage("config", "wait")
        assert cluster.now_s - since_s < 2  # This is virtual time.
        assert result.code == exits.TIMED_OUT
        assert "Without quorum" in result.stdout
        assert "pending" not in result.stdout
        assert any("a cannot start services" in warning for warning in cluster["a"].status().warnings)

    simulate(scenario)


def test_applying_an_export_stores_no_header_and_creates_a_version_only_if_edited() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text, host = f"# note: written by the operator\n{cluster_toml(NODES)}", cluster["a"]
        await cluster.start(text)
        file = host.config_file.with_name("new.toml")
        for _ in range(2):
            file.write_text(
                (await host.kage("config", "show")).stdout + ("" if file.exists() else "# edit\n")
            )
            assert (await host.kage("config", "apply", str(file))).code == exits.OK
            assert host.agent.config.text == f"{text}# edit\n"
            assert len(json.loads((await host.kage("config", "history", "--json")).stdout)) == 2

    simulate(scenario)


def test_last_owner_and_arbiter_may_only_delete_a_hierarchy_that_has_just_stopped() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        async def apply(node: str, text: str) -> int:
            file = cluster[node].config_file.with_name("new.toml")
            file.write_text(text)
            return (await cluster[node].kage("config", "apply", str(file))).code

        text = cluster_toml("ab")
        empty = text.partition("[hierarchy.")[0]
        await cluster.start(text)
        cluster.network.cut("a", "b")
        await asyncio.sleep(30)
        assert (await cluster["a"].kage("stop", "app", "--hierarchy")).code == exits.OK
        await asyncio.sleep(40)
        assert await apply("a", empty) == exits.REFUSED  # The other node could have started it since.
        assert (await cluster["a"].kage("start", "app", "--hierarchy")).code == exits.OK
        assert (await cluster["a"].kage("stop", "app", "--hierarchy")).code == exits.OK
        await asyncio.sleep(1)
        assert await apply("b", empty) == exits.REFUSED
        assert await apply("a", text + SLOW) == exits.REFUSED
        assert (
            await apply("a", empty.replace("[cluster]", '[cluster]\nstartup_grace = "9s"')) == exits.REFUSED
        )
        cluster["b"].power_off()
        assert await apply("a", empty) == exits.OK
        cluster.network.heal()
        cluster["b"].boot()
        await asyncio.sleep(90)
        assert (cluster["b"].status().hierarchies, cluster.hosts_running("app-db")) == ([], [])

    simulate(scenario)
