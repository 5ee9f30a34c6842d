"""Heartbeats of every kind, and a TCP connection that carries every message; with the key that opens them."""

import asyncio
import json
import secrets
import sys
from pathlib import Path
from typing import cast
from unittest import mock

from agent.comm import channel
from agent.comm.codec import (
    ChallengeEcho,
    HeartbeatFrame,
    KnownReport,
    encode_heartbeat,
    encode_message,
    encode_report,
)
from agent.comm.keys import Keyring
from agent.comm.wire import FrameDecryptor, FrameEncryptor, node_hash, path_hash
from agent.core.enums import Action, Phase, Reason, ResourceState
from agent.core.ids import HierarchyId, NodeId, PathId, RequestId, Tag
from agent.core.messages import (
    AskKit,
    BringInService,
    Command,
    Confirm,
    Forward,
    HierarchyReport,
    Message,
    Recover,
    Register,
    Reply,
    Report,
    ResourceReport,
    Restart,
    TakeOutOfService,
    TrustReplica,
    VoteRecord,
    VoteReply,
    VoteRequest,
    VoteState,
)
from tests.released.plain import plain

KEYS = (bytes(range(32)), bytes(range(32, 64)))
KEY_FILE = "".join(f"{key.hex()}\n" for key in KEYS)  # Every release writes the keys in this form.
ME, PEER, THIRD, PATH = NodeId("db-01"), NodeId("db-02"), NodeId("db-03"), PathId("eni-0")
LIFE = 0x1122334455667788
NAME = HierarchyId("groupware")
REGISTER = Register(
    hierarchy=NAME, term=7, revision=3, owner=ME, previous=PEER, successor=THIRD, held=True, unattended=True,
    suspects=(PEER,), in_sync=(ME, THIRD),
)  # fmt: skip
STANCE = VoteState(claims=7, gave_up=5, vote=VoteRecord(hierarchy=NAME, term=7, candidate=ME))


def hierarchy(
    reason: Reason | None, phase: Phase = Phase.RUNNING, *resources: ResourceReport
) -> HierarchyReport:
    return HierarchyReport(
        register=REGISTER, stance=STANCE, phase=phase, probed=True, eligible=False,
        why_not="fs-dir1: no such device", waits_for=reason, resources=resources,
    )  # fmt: skip


def short() -> Report:
    """It rides on a heartbeat."""
    resource = ResourceReport(tag=Tag("ip-vip"), state=ResourceState.ISP, action=Action.CHECK, why="a reason")
    return Report(revision=4, hierarchies=(hierarchy(Reason.OWNER_LOST, Phase.RUNNING, resource),))


def every_word() -> Report:
    """Whatever a report can say, by one hierarchy for each reason, and one for each phase."""
    resources = [ResourceReport(tag=Tag(f"state-{state.name}"), state=state) for state in ResourceState]
    resources += [
        ResourceReport(tag=Tag(f"action-{action.name}"), state=ResourceState.ISU, action=action)
        for action in Action
    ]
    return Report(
        revision=5,
        hierarchies=(
            *(hierarchy(reason) for reason in Reason),
            *(hierarchy(None, phase) for phase in Phase),
            hierarchy(None, Phase.RUNNING, *resources),
            HierarchyReport(
                register=Register(hierarchy=NAME), phase=Phase.PROBING, probed=False, eligible=True
            ),
        ),
    )


def heartbeats() -> list[dict[str, object]]:
    """Sealed datagrams of one life, in the order in which they were sent."""
    keyring = Keyring(KEYS)
    sealer = FrameEncryptor(keyring, ME, LIFE)
    first = HeartbeatFrame(
        sequence=0, challenge=b"\1" * 8, echoes=(), leaving=False, version="0.1.0", config_digest="d1",
        known=None, revision=None,
    )  # fmt: skip
    full = HeartbeatFrame(
        sequence=1,
        challenge=b"\2" * 8,
        echoes=(ChallengeEcho(b"\3" * 8, 250), ChallengeEcho(b"\4" * 8, 0)),
        leaving=False,
        version="0.1.0",
        config_digest="d1",
        known=KnownReport(99, 12),
        revision=4,
        report=encode_report(short()),
        keys=keyring.ids,
    )
    long = HeartbeatFrame(
        sequence=2,
        challenge=b"\5" * 8,
        echoes=(ChallengeEcho(b"\3" * 8, 99),),
        leaving=False,
        version="0.1.0",
        config_digest="d1",
        known=KnownReport(99, 12),
        revision=5,
        keys=keyring.ids,
    )
    last = HeartbeatFrame(
        sequence=3,
        challenge=b"\6" * 8,
        echoes=(ChallengeEcho(b"\3" * 8, 99),),
        leaving=True,
        version="0.1.0",
        config_digest="d1",
        known=KnownReport(99, 12),
        revision=5,
        keys=keyring.ids,
    )
    says: list[tuple[str, HeartbeatFrame, Report | None]] = [
        ("the first: nothing is known of the peer, and there is no report", first, None),
        ("with a report on it", full, short()),
        ("whose report is too long to ride on it", long, None),
        ("a goodbye", last, None),
    ]
    return [
        {
            "what": what,
            "datagram": sealer.encrypt(node_hash(PEER), path_hash(PATH), encode_heartbeat(frame)).hex(),
            "frame": {name: value for name, value in plain(frame).items() if name != "report"},
            "report": plain(report),
        }
        for what, frame, report in says
    ]


def letters() -> list[Report | Message]:
    """One of each message, and of each command that is handed on."""
    commands: tuple[Command, ...] = (
        BringInService(hierarchy=NAME, node=PEER, owner_is_off=THIRD),
        BringInService(hierarchy=NAME),
        TakeOutOfService(hierarchy=NAME),
        Recover(hierarchy=NAME, tag=Tag("ip-vip"), here_only=True),
        Confirm(hierarchy=NAME, take=True),
        TrustReplica(hierarchy=NAME, node=PEER, first=True),
        AskKit(hierarchy=NAME, tag=Tag("mirror-dir1"), node=PEER, verb="pause", arguments=(("for", "1h"),)),
        Restart(hierarchy=NAME, tag=Tag("mirror-dir1")),
    )
    return [
        short(),
        every_word(),
        Reply(request=RequestId("r1"), accepted=False, text="db-01 can't: 影武者"),
        VoteRequest(hierarchy=NAME, term=8, register=REGISTER),
        VoteReply(hierarchy=NAME, term=8, granted=True, register=REGISTER),
        *(
            Forward(request=RequestId(f"r{number}"), command=each)
            for number, each in enumerate(commands, start=2)
        ),
    ]


class Writer:
    """Feeds what is written to the other end, and keeps it."""

    def __init__(self, to: asyncio.StreamReader) -> None:
        self.said, self._to = b"", to

    def write(self, data: bytes) -> None:
        """As a StreamWriter."""
        self.said += data
        self._to.feed_data(data)

    async def drain(self) -> None:
        """As a StreamWriter."""


async def connection() -> dict[str, object]:
    """What both ends said, whole; the letters are acknowledged by their numbers as agent.comm.inbox does."""
    keyring, ends = Keyring(KEYS), channel.Endpoints(ME, PEER, PATH, LIFE)
    to_client, to_server = asyncio.StreamReader(), asyncio.StreamReader()
    client_says, server_says = Writer(to_server), Writer(to_client)
    nonces = (b"\7" * 32, b"\x08" * 32)  # the server's, the client's
    with mock.patch.object(secrets, "token_bytes", side_effect=nonces):
        (_, server), client = await asyncio.gather(
            channel.server_handshake(
                to_server,
                cast(asyncio.StreamWriter, server_says),
                keyring,
                decryptor=FrameDecryptor(keyring, PEER, [ME]),
                me=PEER,
                path=PATH,
            ),
            channel.client_handshake(
                to_client, cast(asyncio.StreamWriter, client_says), keyring, endpoints=ends
            ),
        )
    for number, letter in enumerate(letters(), start=1):
        await client.send(encode_message(number, letter))
        await server.receive()
        await server.send(number.to_bytes(8, "big"))
        await client.receive()
    return {
        "server_nonce": (b"\7" * 32).hex(),
        "client_nonce": (b"\x08" * 32).hex(),
        "client_said": client_says.said.hex(),
        "server_said": server_says.said.hex(),
        "letters": plain(letters()),
    }


def main(folder: Path) -> None:
    """Write wire.json."""
    recorded = {
        "key_file": KEY_FILE,
        "sender": ME, "receiver": PEER, "path": PATH, "incarnation": LIFE,
        "heartbeats": heartbeats(),
        "connection": asyncio.run(connection()),
    }  # fmt: skip
    (folder / "wire.json").write_text(json.dumps(recorded, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
