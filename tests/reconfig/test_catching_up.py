"""A node that was away takes what was applied meanwhile, and overwrites nothing of its own."""

from __future__ import annotations

from pathlib import Path

from agent.core.enums import PeerStanding
from agent.core.phrases import say
from tests.support.inside import ME, PEER, told
from tests.support.members import DEAD_AFTER, WEB, Member, both, member, text
from tests.support.messages import fields, shows
from tests.support.waiting import on_loop, until

__all__ = ["text"]


async def was_here(a: Member, home: Path, text: str) -> None:
    """The peer has run beside `a`, and knows which versions there are; then it is away."""
    async with member(home, PEER, text):
        await until(lambda: not a.agent.colleagues.why_silent(PEER))
    await until_b_is_away(a)


async def until_b_is_away(a: Member) -> None:
    """An agent whose disk is slow ends without a goodbye."""
    await until(lambda: a.parts.standing_of(PEER) is not PeerStanding.ALIVE)


@on_loop
async def test_a_node_that_was_away_takes_it_when_it_is_back(tmp_path: Path, text: str) -> None:
    async with member(tmp_path / "a", ME, text) as a:
        await was_here(a, tmp_path / "b", text)
        result = await a.applying.apply(text + WEB, dry_run=False)
        assert fields(result, "apply-later") == {"node": "b"}
        async with member(tmp_path / "b", PEER, text) as b:
            await until(lambda: b.digest == a.digest, 30)
            assert b.file.read_text() == text + WEB
            (loaded,) = told(b.agent, "config-loaded")
            assert fields(loaded, "config-in-force") == {
                "which": say("version-applied", number=2, node="a", how=say("applied-while-away"))
            }


@on_loop
async def test_an_agent_that_may_be_of_the_first_release_is_not_said_to_take_it_later(
    tmp_path: Path, text: str
) -> None:
    async with member(tmp_path / "a", ME, text) as a:  # which never heard b
        result = await a.applying.apply(text + WEB, dry_run=False)
        assert result.accepted
        assert fields(result, "apply-later-by-hand") == {"node": "b", "source": str(a.file)}


@on_loop
async def test_nobody_overwrites_a_file_that_was_changed_by_hand_but_an_operator(
    tmp_path: Path, text: str
) -> None:
    async with both(tmp_path, text) as (a, b):
        assert (await a.applying.apply(text + WEB, dry_run=False)).accepted
        applied = b.digest
        a.file.write_text(text)  # as it was before: an operator's word
        assert (await a.reloader.reload()).accepted
        by_hand = a.digest
        await a.applying._catch_up(PEER)
        await b.applying._catch_up(ME)
        assert (a.digest, b.digest) == (by_hand, applied)
        assert by_hand != applied
        assert await b.applying.of(ME) == text
        healed = await b.applying.apply(b.file.read_text(), dry_run=False)
        assert healed.accepted, healed.text
        assert a.digest == b.digest == applied
        assert by_hand in [each.digest for each in a.applying.versions.all()], "what was given up is kept"


@on_loop
async def test_edits_of_a_file_that_was_refused_outlive_what_others_apply(tmp_path: Path, text: str) -> None:
    edited = f"{text}# an hour of work\n{WEB.replace('/bin/true', '/no/such')}"
    async with member(tmp_path / "a", ME, text) as a:
        await was_here(a, tmp_path / "b", text)
        assert (await a.applying.apply(text + WEB, dry_run=False)).accepted
        async with member(tmp_path / "b", PEER, text) as b:
            b.file.write_text(edited)
            assert not (await b.reloader.reload()).accepted
            await until(lambda: not b.agent.colleagues.why_silent(ME))
            await b.applying._catch_up(ME)
            assert b.file.read_text() == edited, "nobody asked for another one"
            await until(lambda: not a.agent.colleagues.why_silent(PEER))
            applied = await a.applying.apply(text + WEB, dry_run=False)
            assert applied.accepted, applied.text
            edits = b.file.with_name("cluster.toml.replaced")
            assert shows(applied.text, "config-edits-saved", copy=edits)
            assert edits.read_text() == edited
            assert b.file.read_text() == text + WEB


@on_loop
async def test_a_node_that_cant_take_what_was_applied_meanwhile_says_so_once(
    tmp_path: Path, text: str
) -> None:
    lacking = WEB.replace('remove = "/bin/true"', 'remove = "/bin/true"\nnode.b.restore = "/no/such"')
    async with member(tmp_path / "a", ME, text) as a:
        await was_here(a, tmp_path / "b", text)
        assert (await a.applying.apply(text + lacking, dry_run=False)).accepted
        async with member(tmp_path / "b", PEER, text) as b:
            await until(lambda: not b.agent.colleagues.why_silent(ME))
            for _ in range(3):
                await b.applying._catch_up(ME)
                b.applying._untaken = b.applying._untaken._replace(again_at=0.0)  # a minute later
            (refused,) = told(b.agent, "config-refused")
            assert fields(refused, "config-not-taken")["number"] == 2
            assert "/no/such" in refused.notice.text
            assert b.file.read_text() == text


@on_loop
async def test_a_node_that_was_away_takes_a_file_that_was_saved_here_and_then_applied(
    tmp_path: Path, text: str
) -> None:
    async with member(tmp_path / "a", ME, text) as a:
        await was_here(a, tmp_path / "b", text)
        a.file.write_text(text + WEB)
        assert (await a.reloader.reload()).accepted
        assert (await a.applying.apply(text + WEB, dry_run=False)).accepted
        async with member(tmp_path / "b", PEER, text) as b:
            await until(lambda: b.digest == a.digest, 30)


@on_loop
async def test_a_node_that_was_away_takes_comments_too_unless_it_has_its_own(
    tmp_path: Path, text: str
) -> None:
    one, two, own = (f"{text}# {each}" for each in ("one", "two", "b's own"))
    async with member(tmp_path / "a", ME, text) as a:
        for away, applied, expected in ((text, one, one), (own, two, own)):
            async with member(tmp_path / "b", PEER, text) as b:
                b.file.write_text(away)
                assert (await b.reloader.reload()).accepted
            await until_b_is_away(a)
            assert (await a.applying.apply(applied, dry_run=False)).accepted
            async with member(tmp_path / "b", PEER, text) as b:
                await until(lambda b=b: not b.agent.colleagues.why_silent(ME))
                await b.applying._compare(0.0)
                assert b.file.read_text() == expected


@on_loop
async def test_a_node_that_was_away_restarts_for_what_only_a_restart_takes_up(
    tmp_path: Path, text: str
) -> None:
    longer = text.replace(f'"{DEAD_AFTER}"', '"11s"')
    async with member(tmp_path / "a", ME, text) as a:
        await was_here(a, tmp_path / "b", text)
        assert (await a.applying.apply(longer, dry_run=False)).accepted
    a.reloader.renewal.finish()
    async with member(tmp_path / "a", ME, text) as a:
        await until(lambda: told(a.agent, "in-service"))
        async with member(tmp_path / "b", PEER, text) as b:
            await until(lambda: b.reloader.renewal.next, 30)
            assert b.reloader.renewal.next is not None
            assert b.reloader.renewal.next.text == longer == b.file.read_text()
