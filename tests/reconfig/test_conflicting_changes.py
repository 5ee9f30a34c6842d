"""Tests of configuration changes that conflict with another version, with real agents in virtual time."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from agent.runtime.result import Result
from agent.terminal import exits
from tests.support.virtual_cluster import Host, VirtualCluster, cluster_toml, resource_toml, simulate

TEXT, NEEDS_RESTART = cluster_toml("abc"), cluster_toml("abc", paths=2)


async def apply(host: Host, text: str, *options: str) -> dict[str, Any]:
    """Run `kage config apply` on `host`, and return its JSON report."""
    file = host.config_file.with_name("new.toml")
    file.write_text(text)
    result = await host.kage("config", "apply", str(file), "--json", *options)
    assert result.stdout, result
    report: dict[str, Any] = json.loads(result.stdout)
    return report


@pytest.mark.parametrize(
    ("successor", "outcome"),
    [(TEXT, "rejected"), (cluster_toml("abc", paths=3), "rejected"), (NEEDS_RESTART, "applied")],
    ids=["rollback", "other-restart", "same-text"],
)
def test_change_that_is_replaced_before_its_restart_is_not_applied(successor: str, outcome: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)  # Restarts wait, because the agents have only just started.
        first = await apply(cluster["a"], NEEDS_RESTART, "--timeout", "500ms")
        assert set(first["nodes"].values()) == {"awaiting-restart"}
        second = await apply(cluster["b"], successor, "--timeout", "500ms")
        assert ("cancels configuration version 2" in second["text"]) == (outcome == "rejected")
        assert "never activated" not in second["text"], "a pending version is not a local edit"
        for _ in range(2):  # The result is the same before and after the successor becomes active.
            result = await cluster["c"].kage("config", "wait", first["change"], "--json")
            assert json.loads(result.stdout)["outcome"] == outcome, result
            assert ("replaced by a later change" in result.stdout) == (outcome == "rejected")
            assert (await cluster["c"].kage("config", "wait", second["change"])).code == exits.OK
            await asyncio.sleep(3)
        assert {cluster[name].agent.config.text for name in "abc"} == {successor}

    simulate(scenario)


def test_only_overwrite_discards_the_file_edit_of_a_peer() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        (owner,) = cluster.hosts_running("app-db")
        cluster[owner].edit_config(TEXT + resource_toml("app", "web"))
        await cluster.until(lambda: cluster.hosts_running("web"))
        host, text = next(cluster[name] for name in "abc" if name != owner), f"{TEXT}# a comment\n"
        for options in ((), ("--force",)):
            report = await apply(host, text, *options)
            assert (report["outcome"], "--overwrite" in report["text"]) == ("rejected", True), report
        assert not cluster.happened("stopped")
        report = await apply(host, text, "--overwrite")
        assert (report["outcome"], "that node's own file" in report["text"]) == ("applied", True), report

    simulate(scenario)


def test_overwrite_does_not_permit_a_loss_of_quorum() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        cluster["c"].power_off()
        await asyncio.sleep(5)
        larger = cluster_toml("abcd", hierarchies={"app": "abc"})
        report = await apply(cluster["a"], larger, "--overwrite", "--dry-run")
        assert (report["accepted"], "add --force" in report["text"]) == (False, True), report
        report = await apply(cluster["a"], larger, "--force", "--instead-of", "1", "--dry-run")
        assert "add --force" not in report["text"]

    simulate(scenario)


def test_rolling_restart_waits_for_the_commit_of_a_later_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that restarted during that commit would record the later version with the earlier text."""

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        first = await apply(cluster["a"], NEEDS_RESTART, "--timeout", "500ms")
        for name in "abc":
            monkeypatch.setattr(cluster[name].services.reloader, "_reload", delayed(cluster[name]))
        await apply(cluster["a"], successor := TEXT + resource_toml("app", "web"), "--timeout", "500ms")
        await asyncio.sleep(60)
        for name in "abc":
            versions = cluster[name].services.config_coordinator.versions.all()
            assert [(version.number, version.digest) for version in versions[1:]] == [
                (3, cluster[name].agent.config.digest)
            ]
            assert cluster[name].agent.config.text == successor
        assert (await cluster["a"].kage("config", "wait", first["change"])).code == exits.REFUSED

    def delayed(host: Host) -> Callable[..., Awaitable[Result]]:
        reload = host.services.reloader._reload

        async def validate_slowly(**options: Any) -> Result:
            await asyncio.sleep(10)
            return await reload(**options)

        return validate_slowly

    simulate(scenario)
