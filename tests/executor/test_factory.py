"""Tests of `KitFactory`: each kit's lease authority, reuse of kits on reload, and AWS timeouts and
warm-up.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.config.model import Config
from agent.core.effects import Kind, Severity
from agent.core.enums import Quorum
from agent.core.ids import FOREVER, HierarchyId, Tag
from agent.core.model import Heartbeat, Limits
from agent.executor.factory import KitFactory, connect_timeout_ms
from recovery_kits.contract import Service
from recovery_kits.generic import GenericKit
from tests.support.in_process_agent import ME, read_config, write_config
from tests.support.waiting import on_loop, until

OTHER = """
[hierarchy.other]
nodes = ["b", "a"]

[hierarchy.other.resource.web]
kit = "generic"
id = "y"
restore = "/bin/true"
remove = "/bin/true"
"""


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return read_config(write_config(tmp_path, port=7365, more=OTHER))


def test_each_kit_sees_lease_time_of_own_hierarchy(config: Config, tmp_path: Path) -> None:
    left_ms = {HierarchyId("app"): 700, HierarchyId("other"): -3}
    with closing(KitFactory(ME, config, tmp_path, time_left_ms=left_ms.__getitem__)) as box:
        made = box.make(config)
        assert {tag: kit.tools.authority.ms_left() for tag, kit in made.items()} == {"db": 700, "web": -3}
        left_ms[HierarchyId("app")] = 0
        assert made[Tag("db")].tools.authority.ms_left() == 0  # The value is not cached.


def test_forced_stop_is_emitted_as_warning(config: Config, tmp_path: Path) -> None:
    notices = list[tuple[object, ...]]()
    with closing(KitFactory(ME, config, tmp_path, emit=lambda *notice: notices.append(notice))) as factory:
        factory.make(config)[Tag("db")].tools.report_forced_stop("no progress")
    assert notices == [(Kind.STOP_FORCED, Severity.WARNING, "no progress", "db")]


def test_authority_never_expires_without_quorum(config: Config, tmp_path: Path) -> None:
    with closing(KitFactory(ME, config, tmp_path)) as box:
        assert {kit.tools.authority.ms_left() for kit in box.make(config).values()} == {FOREVER}


def test_kit_knows_the_mirrors_of_other_hierarchies_and_is_not_rebuilt_for_them(tmp_path: Path) -> None:
    before = read_config(write_config(tmp_path, port=7365, more=OTHER))
    mirror = '[hierarchy.other.resource.data]\nkit = "mirror"\ndisk = "/dev/sdf"\n'
    after = read_config(write_config(tmp_path, port=7365, more=OTHER + mirror))
    with closing(KitFactory(ME, after, tmp_path)) as factory:
        kit = factory.make(after)[Tag("db")]
        assert kit.tools.site.mirrors == ("data",)
        assert factory.build(before)[Tag("db")] is kit


def test_reload_reuses_kits_of_unchanged_resources(tmp_path: Path) -> None:
    path = write_config(tmp_path, port=7365, more=OTHER)
    with closing(KitFactory(ME, read_config(path), tmp_path)) as box:
        before = box.make(read_config(path))

        def kept(old: str, new: str) -> list[str]:
            path.write_text(path.read_text().replace(old, new, 1))
            return [tag for tag, kit in box.build(read_config(path)).items() if kit is before[tag]]

        assert kept("[hierarchy.other]", '[hierarchy.other]\nswitchback = "automatic"') == ["db", "web"]
        assert kept('id = "y"', 'id = "z"') == ["db"]
        assert kept('nodes = ["a", "b"]', 'nodes = ["a"]') == [], "its surroundings are others"


def test_kit_depending_on_timeouts_is_rebuilt_when_they_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_config(tmp_path, port=7365, more=OTHER)
    for by_limits in (False, True):
        monkeypatch.setattr(GenericKit, "by_limits", by_limits)
        with closing(KitFactory(ME, read_config(path), tmp_path)) as box:
            before = box.make(read_config(path))[Tag("web")]
            path.write_text(path.read_text() + f'limits = {{ remove = "{7 + by_limits}s" }}\n')
            after = box.make(read_config(path))[Tag("web")]
            path.write_text(path.read_text().rpartition("limits")[0])
        assert (after is before) is not by_limits
        assert after.tools.limits.remove_ms == (8_000 if by_limits else Limits().remove_ms)


@pytest.mark.parametrize(
    ("quorum", "dead_after_ms", "expected_ms"),
    [(Quorum.NONE, 300, 1_000), (Quorum.MAJORITY, 300, 150), (Quorum.MAJORITY, 10_000, 1_000)],
)
def test_aws_connect_timeout_is_capped_at_half_of_lease(
    config: Config, quorum: Quorum, dead_after_ms: int, expected_ms: int
) -> None:
    heartbeat = Heartbeat(interval_ms=dead_after_ms // 8, dead_after_ms=dead_after_ms)
    cluster = replace(config.cluster, quorum=quorum, heartbeat=heartbeat)
    assert connect_timeout_ms(replace(config, cluster=cluster)) == expected_ms


@on_loop
async def test_aws_client_warm_up_is_retried_after_failure(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries = list[str]()

    async def away_at_first(_session: AwsSession, services: Sequence[Service]) -> None:
        tries.append(" ".join(services))
        if len(tries) < 3:
            raise AwsError(AwsFault.NETWORK, "instance metadata", "TimedOut", text="no answer within 3 s")

    monkeypatch.setattr(AwsSession, "warm_up", away_at_first)
    monkeypatch.setattr(GenericKit, "aws_services", ("ec2",))
    monkeypatch.setattr("agent.executor.factory.WARM_UP_BACKOFF_S", (0.01,))
    with closing(KitFactory(ME, config, tmp_path)) as box:
        box.make(config)
        await box.warm_up()
    assert tries == ["ec2"] * 3


@on_loop
async def test_warm_up_loads_only_clients_of_currently_configured_kits(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = list[Sequence[Service]]()

    async def load(_session: AwsSession, services: Sequence[Service]) -> None:
        loaded.append(services)

    monkeypatch.setattr(AwsSession, "warm_up", load)
    with closing(KitFactory(ME, config, tmp_path)) as box:
        keeping = asyncio.create_task(box.keep_warm())
        try:
            box.make(config)  # None of these kits calls AWS.
            await asyncio.sleep(0)
            monkeypatch.setattr(GenericKit, "aws_services", ("ec2",))
            box.make(config)
            await until(lambda: loaded)
            monkeypatch.setattr(GenericKit, "aws_services", ("elbv2", "ec2"))
            box.make(config)
            await until(lambda: len(loaded) > 1)
        finally:
            keeping.cancel()
            await asyncio.gather(keeping, return_exceptions=True)
    assert loaded == [["ec2"], ["ec2", "elbv2"]]
