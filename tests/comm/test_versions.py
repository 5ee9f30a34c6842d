"""Tests that agents of adjacent versions communicate, in either upgrade order and after a downgrade."""

import asyncio
from collections.abc import Mapping

import pytest

from agent.comm import codec
from agent.comm.keys import KEY_BYTES, WIRE_VERSIONS, Keyring
from agent.core.events import HeartbeatHeard, MessageHeard
from agent.core.ids import RequestId
from agent.core.messages import BringInService, Forward, Reply, TakeOutOfService
from agent.core.protocol_version import CURRENT_VERSION
from tests.comm.harness import (
    FORWARD,
    MEDIUM_DEAD_AFTER,
    A,
    Agent,
    B,
    clock_ms,
    on_loop,
    pair,
    running,
    two_paths,
)
from tests.support.ports import free_port
from tests.support.waiting import until

KEY = bytes(range(KEY_BYTES))
FIRST_WIRE = WIRE_VERSIONS
SECOND_WIRE = {**WIRE_VERSIONS, 2: b"kagemusha 2"}
THIRD_WIRE = {2: b"kagemusha 2", 3: b"kagemusha 3"}  # Such an agent does not accept wire version 1.


@pytest.mark.parametrize("first", [A, B])
@pytest.mark.parametrize("versions", [(FIRST_WIRE, SECOND_WIRE), (SECOND_WIRE, THIRD_WIRE)])
def test_wire_version_upgrade_and_downgrade_cause_no_heartbeat_gap(
    versions: tuple[Mapping[int, bytes], Mapping[int, bytes]], first: str
) -> None:
    older, newer = versions
    second = B if first == A else A
    paths = two_paths(free_port())

    def agent(name: str, wire: Mapping[int, bytes]) -> Agent:
        return Agent(A if name == A else B, paths, Keyring([KEY], wire), MEDIUM_DEAD_AFTER)

    async def restart(stays: Agent, name: str, wire: Mapping[int, bytes]) -> None:
        """Start node `name` with other wire versions, and assert that `stays` accepts it before `dead_after`
        expires.
        """
        other = agent(name, wire)
        async with running(other):
            session = stays.comm._peers[other.comm.me].session
            while session.incarnation != other.comm.incarnation or not other.received(HeartbeatHeard):
                assert session.incarnation is None or session.routes(clock_ms()), "a gap"
                await asyncio.sleep(0.005)
            for one, to in ((stays, other), (other, stays)):
                heard = len(to.received(MessageHeard))
                one.comm.send(to.comm.me, FORWARD)
                await until(lambda to=to, heard=heard: len(to.received(MessageHeard)) > heard)
            newest = max(set(stays.comm.keyring.wire) & set(wire))
            assert stays.comm.keyring.version_for(session.wire_version) == newest

    @on_loop
    async def upgrade() -> None:
        stays = agent(first, older)
        async with running(stays):
            await restart(stays, second, older)
            await restart(stays, second, newer)
            await restart(stays, second, older)
        stays = agent(first, newer)
        async with running(stays):
            await restart(stays, second, older)
            await restart(stays, second, newer)
            await restart(stays, second, older)

    upgrade()


@on_loop
async def test_heartbeat_carries_protocol_version_of_sender() -> None:
    a, b = pair()
    async with running(a, b):
        await until(lambda: b.received(HeartbeatHeard))
    assert b.received(HeartbeatHeard)[0].vocabulary == CURRENT_VERSION


def test_unknown_command_is_rejected_without_losing_other_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(codec._COMMAND_KINDS, TakeOutOfService, "dance")
    known = Forward(request=RequestId("r2"), command=BringInService(hierarchy=FORWARD.command.hierarchy))

    @on_loop
    async def ask() -> None:
        a, b = pair()
        async with running(a, b):
            await until(lambda: a.received(HeartbeatHeard) and b.received(HeartbeatHeard))
            a.comm.send(B, known)
            await until(lambda: b.received(MessageHeard))
            (connection,) = b.comm._inbox._authenticated.values()
            a.comm.send(B, FORWARD)
            a.comm.send(B, known)
            await until(lambda: a.received(MessageHeard) and len(b.received(MessageHeard)) == 2)
            assert list(b.comm._inbox._authenticated.values()) == [connection]
        assert [each.message for each in b.received(MessageHeard)] == [known, known]
        text = (
            "the agent on db-02 (version 0.1.0) does not support this command. "
            "Install the same version on all nodes."
        )
        assert [each.message for each in a.received(MessageHeard)] == [
            Reply(request=FORWARD.request, accepted=False, text=text)
        ]
        assert b.dropped("unreadable") == 1

    ask()
