"""What an operator asked for is remembered, and what takes long is told as a job."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.core.enums import Health, Holds
from recovery_kits.contract import CommandFailed, KitError
from recovery_kits.linux.disks import Remembered
from recovery_kits.mirror.creation import Occupied, create, require_blank
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.job import Jobs, Tell
from recovery_kits.mirror.operator_settings import OperatorSettings, Settings, understood
from recovery_kits.mirror.replication.leg_policy import Member
from tests.kits.fakes import Table, failed
from tests.kits.mirror.keeper_world import PLACE
from tests.kits.mirror.kit_world import RUNNING, World
from tests.support.waiting import on_loop, until


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> World:
    return World(monkeypatch, tmp_path)


@on_loop
async def test_settings_are_found_again(tmp_path: Path) -> None:
    said = list[str]()
    first = OperatorSettings(tmp_path / "mirror" / "m.json")
    await first.load(said.append)
    assert first.now == Settings()
    await first.pause("db-02", paused=True)
    await first.limit(1_000_000)
    second = OperatorSettings(tmp_path / "mirror" / "m.json")
    await second.load(said.append)
    assert second.now == Settings(paused=("db-02",), resync_limit=1_000_000)
    await second.pause("db-02", paused=False)
    await first.load(said.append)
    assert first.now == Settings(resync_limit=1_000_000)
    assert said == []


@pytest.mark.parametrize("text", ["", "{", "[]", '{"paused": 3, "resync_limit": null}'])
@on_loop
async def test_settings_that_cannot_be_read_are_none_and_that_is_said(tmp_path: Path, text: str) -> None:
    path = tmp_path / "m.json"
    path.write_text(text)
    said = list[str]()
    memory = OperatorSettings(path)
    await memory.load(said.append)
    assert memory.now == Settings()
    assert len(said) == 1


WORD = st.sampled_from(["", "db-02", "影武者", "\0"])
PLAIN = st.none() | st.booleans() | st.integers() | WORD
JSON = PLAIN | st.lists(PLAIN, max_size=3) | st.dictionaries(WORD, PLAIN, max_size=3)


@settings(max_examples=100)
@given(said=st.dictionaries(st.sampled_from(["paused", "resync_limit", "format", "more"]), JSON) | JSON)
def test_whatever_a_file_says_is_understood_or_refused(said: object) -> None:
    with suppress(ValueError, msgspec.ValidationError):
        assert isinstance(said, dict) == isinstance(
            msgspec.convert(understood(json.dumps(said)), Settings), Settings
        )


@pytest.mark.parametrize(
    ("text", "settings"),
    [
        ("{}", Settings()),
        ('{"paused": ["db-02"]}', Settings(paused=("db-02",))),
        ('{"resync_limit": 5}', Settings(resync_limit=5)),
    ],
)
@on_loop
async def test_what_another_version_left_out_costs_nothing_else(
    tmp_path: Path, text: str, settings: Settings
) -> None:
    path, said = tmp_path / "m.json", list[str]()
    path.write_text(text)
    memory = OperatorSettings(path)
    await memory.load(said.append)
    assert (memory.now, said) == (settings, [])


@on_loop
async def test_what_a_later_version_remembers_besides_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "m.json"
    path.write_text('{"paused": [], "resync_limit": null, "window": "night"}')
    memory = OperatorSettings(path)
    await memory.load(print)
    await memory.pause("db-02", paused=True)
    assert json.loads(path.read_text()) == {"paused": ["db-02"], "resync_limit": None, "window": "night"}


@on_loop
async def test_a_later_format_is_left_as_it_is_and_said_with_what_to_do(tmp_path: Path) -> None:
    path, said = tmp_path / "m.json", list[str]()
    path.write_text(text := '{"format": 2, "paused": {"db-02": "forever"}}')
    memory = OperatorSettings(path)
    await memory.load(said.append)
    why = "a later kagemusha wrote it in format 2, and this one reads 1"
    assert said == [f"what was paused is forgotten: {path}: {why}"]
    with pytest.raises(OSError, match=f"m.json is left as it is: {why}; install that version again"):
        await memory.pause("db-02", paused=False)
    assert path.read_text() == text


@on_loop
async def test_a_job_tells_how_far_it_is_and_how_it_ended() -> None:
    go = asyncio.Event()

    async def works(tell: Tell) -> str:
        tell(40)
        await go.wait()
        return "the copies are the same"

    async def breaks(_tell: Tell) -> str:
        raise failed("mkfs.xfs", output="too small\nUsage: …")

    jobs = Jobs(print)
    assert jobs.details() is None
    jobs.begin("verify", works)
    await until(lambda: (jobs.details() or {})["percent"] == 40)
    assert jobs.running == "verify"
    go.set()
    await until(lambda: not jobs.running)
    assert jobs.details() == {
        "verb": "verify",
        "state": "done",
        "percent": 40,
        "text": "the copies are the same",
    }
    jobs.begin("create", breaks)
    await until(lambda: not jobs.running)
    assert jobs.details() == {
        "verb": "create",
        "state": "failed",
        "percent": None,
        "text": "mkfs.xfs exited with 1: too small",
    }


@pytest.mark.parametrize("verb", ["pause", "resume", "resync", "full-resync", "verify", "grow", "throttle"])
@on_loop
async def test_the_source_is_asked_about_its_targets(world: World, verb: str) -> None:
    with pytest.raises(KitError, match="isn't in service here"):
        await world.kit.control(verb, {"node": "db-02", "bytes_per_s": "1"})


@pytest.mark.parametrize(
    ("verb", "why"),
    [("verify", "db-02 is being copied to: ask again"), ("grow", "the copy of db-02 isn't complete")],
)
@on_loop
async def test_what_needs_whole_copies_waits_for_them(world: World, verb: str, why: str) -> None:
    copying = SimpleNamespace(node="db-02", member=Member.COPYING, whole=False)
    world.kit._controls.source = SimpleNamespace(keepers={"db-02": copying})  # type: ignore[assignment]
    with pytest.raises(KitError, match=why):
        await world.kit.control(verb, {})


@pytest.mark.parametrize(
    ("verb", "node", "why"),
    [
        ("pause", "db-01", "db-01 is the source: name the node that is copied to, db-02"),
        ("verify", "", "the copy of db-02 isn't complete: nothing can be compared"),
    ],
)
@on_loop
async def test_a_refusal_says_what_is_wrong_with_a_node(world: World, verb: str, node: str, why: str) -> None:
    paused = SimpleNamespace(node="db-02", member=None, whole=False)
    world.kit._controls.source = SimpleNamespace(keepers={"db-02": paused})  # type: ignore[assignment]
    with pytest.raises(KitError, match=why):
        await world.kit.control(verb, {"node": node})


@pytest.mark.parametrize(
    ("degraded", "told"), [(0, "about 65536 bytes differ"), (1, "a copy didn't answer meanwhile")]
)
@on_loop
async def test_a_copy_that_went_away_while_it_was_compared_is_not_called_different(
    world: World, monkeypatch: pytest.MonkeyPatch, degraded: int, told: str
) -> None:
    """Md counts whatever it can't read."""
    said = await compared(world, monkeypatch, degraded=degraded, mismatch_bytes=65_536)
    assert told in said


async def compared(world: World, monkeypatch: pytest.MonkeyPatch, **found: int | str) -> str:
    """What `verify` says, if md finds this."""

    async def verify() -> None:
        world.running = replace(RUNNING, degraded=0, last_sync_action="check")
        world.running = replace(world.running, **found)  # type: ignore[arg-type]

    monkeypatch.setattr(world, "verify", verify, raising=False)
    monkeypatch.setattr(world.kit._controls, "_array", world)
    if world.kit._controls.source is None:
        whole = SimpleNamespace(
            node="db-02", member=Member.IN_SYNC, whole=True, paused=False, copy_afresh=lambda **_: None
        )
        calm = {"disk_slow": "", "targets_slow": "", "disk_stalled_ms": 0, "differ": ""}
        world.kit._controls.source = SimpleNamespace(keepers={"db-02": whole}, **calm)  # type: ignore[assignment]
    world.running = replace(RUNNING, degraded=0)
    await world.kit.control("verify", {})
    jobs = world.kit._controls.jobs
    await until(lambda: not jobs.running)
    text: str = (jobs.details() or {})["text"]
    return text


@on_loop
async def test_a_comparison_that_a_returning_copy_has_stopped_proves_nothing(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Md names the last action when it begins, whether it ends or not."""
    assert "it was interrupted" in await compared(world, monkeypatch, sync_action="frozen")


@on_loop
async def test_copies_that_differ_are_an_alarm_until_one_is_made_anew(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = await compared(world, monkeypatch, mismatch_bytes=65_536)
    assert said == (
        "about 65536 bytes differ. The service reads the copy of db-01. If its data is correct: kage mirror "
        "full-resync m db-02. If it is damaged, don't overwrite the other, but use it: kage in-service m "
        "--node db-02"
    )
    check = await world.kit.quick_check()
    assert (check.health, check.why) == (Health.UNKNOWN, said)
    await world.kit.control("full-resync", {"node": "db-02"})
    assert (await world.kit.quick_check()).health is Health.OK
    await compared(world, monkeypatch, mismatch_bytes=65_536)
    assert await compared(world, monkeypatch) == "the copies are the same"
    assert (await world.kit.quick_check()).health is Health.OK


@pytest.mark.parametrize(("verb", "arguments"), [("wipe", {}), ("create", {"overwrite": "yes"})])
@on_loop
async def test_a_copy_that_the_agent_has_not_seen_yet_is_not_destroyed(
    world: World, monkeypatch: pytest.MonkeyPatch, verb: str, arguments: dict[str, str]
) -> None:
    """It has just started: nobody could judge the command."""
    monkeypatch.setattr(world.kit._controls, "_look", world._look)
    with pytest.raises(KitError, match="the agent has only just read /dev/sdx: run the command again"):
        await world.kit.control(verb, arguments)
    assert world.kit._controls.jobs.details() is None


@pytest.mark.parametrize(
    ("found", "ended"),
    [
        (FoundDisk(DiskContent.BLANK), ("done", "/dev/sdx is blank")),
        (FoundDisk(DiskContent.FOREIGN, "it holds xfs"), ("failed", "it holds xfs; if it is of no use")),
    ],
)
@on_loop
async def test_a_disk_that_is_slow_to_tell_what_it_holds_is_waited_for(
    world: World, monkeypatch: pytest.MonkeyPatch, found: FoundDisk, ended: tuple[str, str]
) -> None:
    answers, kit = asyncio.Event(), world.kit

    async def look() -> FoundDisk:
        await answers.wait()
        return found

    async def made(*_: object, **__: object) -> str:
        return "/dev/sdx is blank"

    monkeypatch.setattr("recovery_kits.mirror.control._SOON_S", 0.01)
    monkeypatch.setattr("recovery_kits.mirror.creation.create", made)
    monkeypatch.setattr(kit._controls, "_look", look)
    kit._own.holds = Holds.BLANK
    assert "is being made the first copy" in await kit.control("create", {})
    with pytest.raises(KitError, match="create is still under way"):
        await kit.control("wipe", {})
    answers.set()
    await until(lambda: not kit._controls.jobs.running)
    job = kit._controls.jobs.details() or {}
    assert job["state"] == ended[0]
    assert job["text"].startswith(ended[1])


@pytest.mark.parametrize(
    ("mkfs", "stop", "ran"),
    [
        ("", "", ["create", "mkfs.xfs", "stop"]),
        (failed("mkfs.xfs"), "", ["create", "mkfs.xfs", "stop", "wipefs", "dd"]),
        (FileNotFoundError("mkfs.xfs"), "", ["create", "mkfs.xfs", "stop", "wipefs", "dd"]),
        (failed("mkfs.xfs"), failed("mdadm"), ["create", "mkfs.xfs", "stop"]),  # somebody uses the array
    ],
)
@on_loop
async def test_a_failed_mkfs_leaves_nothing_that_passes_for_a_copy(
    mkfs: str | Exception, stop: str | Exception, ran: list[str]
) -> None:
    run = Table()
    run.answer()
    run.answer("mkfs.xfs", by=mkfs)
    run.answer("stop", by=stop)
    array: Any = SimpleNamespace(
        device="/dev/md/m", create=lambda **_: run("create"), stop=lambda: run("stop")
    )
    why = "install xfsprogs" if isinstance(mkfs, FileNotFoundError) else "exited with 1"
    with pytest.raises((CommandFailed, FileNotFoundError), match=why) if mkfs else nullcontext():
        await create(array, PLACE, chunk_kib=64, filesystem="xfs", run=run)
    assert list(dict.fromkeys(argv[0] for argv in run.calls)) == ran


@pytest.mark.parametrize("filesystem", ["btrfs", "xfs; reboot", "../../bin/sh"])
@on_loop
async def test_no_argument_names_a_program(world: World, filesystem: str) -> None:
    with pytest.raises(KitError, match="mkfs makes xfs or ext4, not "):
        await world.kit.control("create", {"mkfs": filesystem})


@on_loop
async def test_what_nobody_knows_is_refused_with_what_is_known(world: World) -> None:
    with pytest.raises(KitError, match="a mirror knows create, wipe, pause"):
        await world.kit.control("explode", {})


@pytest.mark.parametrize(
    ("disk", "overwrite", "allowed"),
    [
        (FoundDisk(DiskContent.BLANK), False, True),
        (FoundDisk(DiskContent.LEG), False, False),
        (FoundDisk(DiskContent.LEG), True, True),
        (FoundDisk(DiskContent.FOREIGN, "it holds xfs"), False, False),
        (FoundDisk(DiskContent.FOREIGN, "it holds xfs"), True, True),
        (FoundDisk(DiskContent.UNREADABLE, "it can't be read"), True, False),
    ],
)
def test_a_disk_that_is_not_blank_needs_a_word(disk: FoundDisk, overwrite: bool, allowed: bool) -> None:
    if allowed:
        require_blank(PLACE, disk, overwrite=overwrite)
        return
    with pytest.raises(Occupied):
        require_blank(PLACE, disk, overwrite=overwrite)


@pytest.mark.parametrize("verb", ["create", "wipe"])
@on_loop
async def test_a_disk_that_has_taken_the_right_ones_name_is_not_written_to(
    world: World, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    async def why_not(_disk: Remembered, device: str, *, tags: bool) -> str:
        assert not tags
        return f"{device} is another disk than before, which is /dev/sdy now"

    monkeypatch.setattr(Remembered, "why_not", why_not)
    world.found = FoundDisk(DiskContent.FOREIGN, "/dev/sdx holds xfs")
    with pytest.raises(KitError, match="/dev/sdx is another disk than before, which is /dev/sdy now"):
        await world.kit.control(verb, {"overwrite": "yes"})
    assert world.kit._controls.jobs.details() is None
