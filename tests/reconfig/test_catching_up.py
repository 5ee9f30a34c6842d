"""Tests that a returning node activates the changes that it missed, without overwriting local edits."""

from pathlib import Path

from agent.core.enums import PeerStanding
from agent.core.text.output import find_output
from agent.core.text.phrases import message
from tests.support.in_process_agent import ME, PEER, notices_of_kind
from tests.support.in_process_pair import DEAD_AFTER, WEB, InProcessNode, running_node, running_pair, text
from tests.support.messages import fields, shows
from tests.support.waiting import on_loop, until

__all__ = ["text"]


async def connect_and_stop_peer(a: InProcessNode, home: Path, text: str) -> None:
    """Start node b, let it connect to `a` as a peer that supports versioned configurations, and stop it."""
    async with running_node(home, PEER, text):
        await until(lambda: not a.agent.rpc.unavailable_reason(PEER))
    await until_b_is_down(a)


async def until_b_is_down(a: InProcessNode) -> None:
    """Wait until `a` considers b either left or lost. With a slow disk, b may exit without a goodbye."""
    await until(lambda: a.node_context.peer_status(PEER) is not PeerStanding.ALIVE)


@on_loop
async def test_returning_node_activates_missed_configuration(tmp_path: Path, text: str) -> None:
    async with running_node(tmp_path / "a", ME, text) as a:
        await connect_and_stop_peer(a, tmp_path / "b", text)
        result = await a.coordinator.apply(text + WEB, dry_run=False)
        assert fields(result, "apply-later") == {"node": "b"}
        async with running_node(tmp_path / "b", PEER, text) as b:
            await until(lambda: b.digest == a.digest, 30)
            assert b.file.read_text() == text + WEB
            (loaded,) = notices_of_kind(b.agent, "config-loaded")
            assert fields(loaded, "config-in-force") == {
                "which": message("version-applied", number=2, node="a", how=message("applied-while-away"))
            }


@on_loop
async def test_apply_is_accepted_beside_a_peer_that_was_never_heard(tmp_path: Path, text: str) -> None:
    async with running_node(tmp_path / "a", ME, text) as a:  # Node a has never been connected to b.
        result = await a.coordinator.apply(text + WEB, dry_run=False)
        assert result.accepted
        assert fields(result, "apply-later") == {"node": "b"}


@on_loop
async def test_only_explicit_apply_overwrites_manually_changed_file(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        assert (await a.coordinator.apply(text + WEB, dry_run=False)).accepted
        applied = b.digest
        a.file.write_text(text)  # The operator reverts the file manually.
        assert (await a.reloader.reload()).accepted
        by_hand = a.digest
        await a.coordinator._catch_up(PEER)
        await b.coordinator._catch_up(ME)
        assert (a.digest, b.digest) == (by_hand, applied)
        assert by_hand != applied
        assert await b.coordinator.fetch_text(ME) == text
        healed = await b.coordinator.apply(b.file.read_text(), dry_run=False, overwrite=True)
        assert healed.accepted, healed.text
        assert a.digest == b.digest == applied
        assert by_hand in [each.digest for each in a.coordinator.versions.all()], "what was given up is kept"


@on_loop
async def test_apply_saves_copy_of_rejected_local_edits(tmp_path: Path, text: str) -> None:
    edited = f"{text}# an hour of work\n{WEB.replace('/bin/true', '/no/such')}"
    async with running_node(tmp_path / "a", ME, text) as a:
        await connect_and_stop_peer(a, tmp_path / "b", text)
        assert (await a.coordinator.apply(text + WEB, dry_run=False)).accepted
        async with running_node(tmp_path / "b", PEER, text) as b:
            b.file.write_text(edited)
            assert not (await b.reloader.reload()).accepted
            await until(lambda: not b.agent.rpc.unavailable_reason(ME))
            await b.coordinator._catch_up(ME)
            assert b.file.read_text() == edited, "nobody asked for another one"
            await until(lambda: not a.agent.rpc.unavailable_reason(PEER))
            applied = await a.coordinator.apply(text + WEB, dry_run=False)
            assert applied.accepted, applied.text
            edits = b.file.with_name("cluster.toml.replaced")
            assert shows(applied.text, "config-edits-saved", copy=edits)
            assert edits.read_text() == edited
            assert b.file.read_text() == text + WEB


@on_loop
async def test_failed_catch_up_is_reported_once(tmp_path: Path, text: str) -> None:
    lacking = WEB.replace('remove = "/bin/true"', 'remove = "/bin/true"\nnode.b.restore = "/no/such"')
    async with running_node(tmp_path / "a", ME, text) as a:
        await connect_and_stop_peer(a, tmp_path / "b", text)
        assert (await a.coordinator.apply(text + lacking, dry_run=False)).accepted
        async with running_node(tmp_path / "b", PEER, text) as b:
            await until(lambda: not b.agent.rpc.unavailable_reason(ME))
            for _ in range(3):
                await b.coordinator._catch_up(ME)
                b.coordinator._rejected_catch_up = b.coordinator._rejected_catch_up._replace(
                    retry_at=0.0
                )  # Skip the retry delay.
            (refused,) = notices_of_kind(b.agent, "config-refused")
            assert fields(refused, "config-not-taken")["number"] == 2
            assert "/no/such" in find_output(refused.notice.phrase)
            assert b.file.read_text() == text


@on_loop
async def test_returning_node_catches_up_on_version_reloaded_then_applied(tmp_path: Path, text: str) -> None:
    async with running_node(tmp_path / "a", ME, text) as a:
        await connect_and_stop_peer(a, tmp_path / "b", text)
        a.file.write_text(text + WEB)
        assert (await a.reloader.reload()).accepted
        assert (await a.coordinator.apply(text + WEB, dry_run=False)).accepted
        async with running_node(tmp_path / "b", PEER, text) as b:
            await until(lambda: b.digest == a.digest, 30)


@on_loop
async def test_catch_up_copies_comments_unless_node_has_local_comments(tmp_path: Path, text: str) -> None:
    one, two, own = (f"{text}# {each}" for each in ("one", "two", "b's own"))
    async with running_node(tmp_path / "a", ME, text) as a:
        for away, applied, expected in ((text, one, one), (own, two, own)):
            async with running_node(tmp_path / "b", PEER, text) as b:
                b.file.write_text(away)
                assert (await b.reloader.reload()).accepted
            await until_b_is_down(a)
            assert (await a.coordinator.apply(applied, dry_run=False)).accepted
            async with running_node(tmp_path / "b", PEER, text) as b:
                await until(lambda b=b: not b.agent.rpc.unavailable_reason(ME))
                await b.coordinator._compare_with_peers(0.0)
                assert b.file.read_text() == expected


@on_loop
async def test_returning_node_schedules_restart_if_missed_change_needs_one(tmp_path: Path, text: str) -> None:
    longer = text.replace(f'"{DEAD_AFTER}"', '"11s"')
    async with running_node(tmp_path / "a", ME, text) as a:
        await connect_and_stop_peer(a, tmp_path / "b", text)
        assert (await a.coordinator.apply(longer, dry_run=False)).accepted
    a.reloader.rolling_restart.finish()
    async with running_node(tmp_path / "a", ME, text) as a:
        await until(lambda: notices_of_kind(a.agent, "in-service"))
        async with running_node(tmp_path / "b", PEER, text) as b:
            await until(lambda: b.reloader.rolling_restart.pending_config, 30)
            assert b.reloader.rolling_restart.pending_config is not None
            assert b.reloader.rolling_restart.pending_config.text == longer == b.file.read_text()
