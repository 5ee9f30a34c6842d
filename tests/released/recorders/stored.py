"""What an agent leaves on its disk and in AWS, as its own code writes it; what it means, in stored.json."""

import asyncio
import json
import shutil
import sys
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, cast
from unittest import mock

from agent.arbiters import documents
from agent.arbiters.contract import Record
from agent.arbiters.dynamodb import DynamoDbStore
from agent.arbiters.s3 import S3Store
from agent.aws import AwsSession
from agent.config.schema.arbiter import DynamoDbParameters, S3Parameters
from agent.core.effects import DurableState, Effect, Failure, Kind, Notice, Persist, Severity, StartAction
from agent.core.enums import Action, Outcome, Quorum, Reason
from agent.core.events import (
    ActionFinished,
    CommandGiven,
    Event,
    HeartbeatHeard,
    MessageHeard,
    Persisted,
    PersistFailed,
    Tick,
)
from agent.core.ids import HierarchyId, Instant, PathId, RequestId, Tag
from agent.core.messages import BringInService, Command, Message, Recover, VoteRecord
from agent.core.model import Cluster, CommPath, Hierarchy, Resource
from agent.core.node import Node
from agent.core.state import NodeState
from agent.notify.cursor import PositionFile
from agent.storage.journal import Journal
from agent.storage.journal_codec import encode_entry, encode_header
from agent.storage.notice_log import NoticeLog
from agent.storage.state import Store
from recovery_kits.mirror.operator_settings import OperatorSettings
from recovery_kits.mirror.replication.unsent import UnsentWrites
from recovery_kits.route.cache import SearchCache
from recovery_kits.route53.records import Owner
from tests.released.plain import plain
from tests.released.recorders.wire import ME, NAME, PEER, REGISTER
from tests.released.samples import filled, samples

TAG, MIRROR = Tag("ip-vip"), Tag("mirror-dir1")
LEG = "5f3d2c1b-0a09-4807-8605-040302010000"
DURABLE = DurableState(
    registers=(REGISTER,),
    failures=(Failure(hierarchy=NAME, tag=TAG, until=Instant(99_000), why="no such device"),),
    unfinished=(NAME,),
    votes=(VoteRecord(hierarchy=NAME, term=7, candidate=ME),),
)


def main(folder: Path) -> None:
    """Write state/, aws.json and stored.json."""
    state = folder / "state"
    shutil.rmtree(state, ignore_errors=True)
    meanings = {
        "state.db": {"durable": plain(DURABLE), "boot_id": "a-boot"},
        "every-event": every_event(state / "journal"),
        "events.jsonl": asyncio.run(on_disk(state)),
    }
    walk(state / "journal")
    (folder / "aws.json").write_text(json.dumps(asyncio.run(in_aws()), indent=1) + "\n")
    (folder / "stored.json").write_text(json.dumps(meanings, indent=1) + "\n")


async def on_disk(state: Path) -> Any:
    """All but the journal; returns what the events say."""
    store = Store(state / "state.db", "0.1.0")
    await store.load()
    await store.save(DURABLE, "a-boot")
    await store.close()
    log = NoticeLog(state / "events.jsonl", ME)
    await log.load()
    with mock.patch.object(time, "time", side_effect=count(1_795_000_000)), mock.patch("logging.Logger.log"):
        for notice in notices():
            log.add(notice)
        await log.flush()
    await PositionFile(state / "notify", "ops").write(2)
    wishes = OperatorSettings(state / "kits" / "mirror" / f"{MIRROR}.json")
    await wishes.pause(PEER, paused=True)
    await wishes.limit(50_000_000)
    note = state / "kits" / "mirror" / f"{MIRROR}.owed.json"
    note.write_text(json.dumps({"leg": LEG, "nodes": {}}))  # as one that was settled
    owed = UnsentWrites(note, state / "run", print)
    await owed.load()
    await owed.require_full_resync("db-03")
    await owed.use_record(PEER, Path("1a2b3c4d"))
    tables = SearchCache(state / "kits" / "route" / "route-vip.json", "vip 10.1.0.10/32", lambda _: None)
    await tables.store("eni-0123456789abcdef0", "vpc-0123456789abcdef0", ("rtb-0123456789abcdef0",))
    return plain(list(log.all()))


def notices() -> Iterator[Notice]:
    """One of each kind, each severity, each reason and each action."""
    whole: Notice = replace(filled(Notice), hierarchy=NAME, tag=TAG, peer=PEER)
    yield from (replace(whole, kind=kind) for kind in Kind)
    yield from (replace(whole, severity=severity) for severity in Severity)
    yield from (replace(whole, reason=reason) for reason in Reason)
    yield from (replace(whole, action=action) for action in Action)
    yield Notice(at=Instant(5), kind=Kind.PEER_LOST, severity=Severity.ALARM, text="it is silent: 影武者")


def every_event(directory: Path) -> Any:
    """A journal that nobody lived: a node that knows something in each field, then an event of each kind."""
    directory.mkdir(parents=True)
    state: NodeState = filled(NodeState)
    events: list[Event] = [
        *(each for each in samples(Event) if not isinstance(each, (MessageHeard, CommandGiven))),
        *(MessageHeard(Instant(7), PEER, message) for message in samples(Message)),
        *(CommandGiven(Instant(7), RequestId("r"), command) for command in samples(Command)),
    ]
    lines = [encode_header("0.1.0", state), *(encode_entry(event, []) for event in events)]
    (directory / "every-event.jsonl").write_bytes(b"".join(line + b"\n" for line in lines))
    return {"state": plain(state), "events": plain(events)}


def walk(directory: Path) -> None:
    """A journal to walk again: a node starts a hierarchy, hears a peer, is asked to move it there."""
    vip = Resource(tag=TAG, kit="ip")
    cluster = Cluster(
        name="shop", nodes=(ME, PEER), paths=(CommPath(name=PathId("eni-0"), priority=1),),
        quorum=Quorum.NONE,
        hierarchies=(Hierarchy(name=HierarchyId("app"), nodes=(ME, PEER), resources=(vip,)),),
    )  # fmt: skip
    at = Instant(100_000)
    node, journal = (
        Node.starting(ME, cluster, DurableState(), at, same_boot=False),
        Journal(directory, "0.1.0"),
    )
    waiting, runs = deque[Event](), False
    for step in range(400):
        at = Instant(at + 100)
        event = waiting.popleft() if waiting else Tick(at)
        if step == 320:
            event = CommandGiven(at, RequestId("r1"), Recover(hierarchy=HierarchyId("app"), tag=TAG))
        elif step == 330:
            event = CommandGiven(at, RequestId("r2"), BringInService(hierarchy=HierarchyId("app"), node=PEER))
        elif step == 340:
            event = HeartbeatHeard(at, PEER, PathId("eni-0"), 5, Instant(at - 10))
        event = replace(event, at=at)
        journal.before_step(node.state)
        effects = node.step(event)
        journal.after_step(event, effects)
        for effect in effects:
            answer, runs = answered(effect, at, runs=runs)
            waiting += [answer] if answer else []
    journal.close()
    assert runs, "the hierarchy was started"


def answered(effect: Effect, at: Instant, *, runs: bool) -> tuple[Event | None, bool]:
    """What comes back of an effect, and whether the resource runs now."""
    match effect:
        case Persist(serial=3):
            return PersistFailed(at, 3, "no space left on device"), runs
        case Persist(serial=serial):
            return Persisted(at, serial), runs
        case StartAction(id=action, action=Action.CHECK):
            outcome = Outcome.OK if runs else Outcome.FAILED
            return ActionFinished(at, action, outcome, "" if runs else "no address"), runs
        case StartAction(id=action, action=what):
            return ActionFinished(at, action, Outcome.OK), what is not Action.REMOVE
    return None, runs


class Aws:
    """Keeps what is written to it."""

    def __init__(self) -> None:
        self.said: dict[str, Any] = {}

    async def call(self, service: str, operation: str, **parameters: Any) -> dict[str, Any]:
        """As AwsSession."""
        body = parameters.pop("Body", b"")
        self.said = {"operation": f"{service}:{operation}", **parameters}
        if body:
            self.said["Body"] = body.decode()
        return {"ETag": '"an-etag"'}


async def in_aws() -> dict[str, Any]:
    """The arbiters' records and the owner of a DNS record."""
    record = Record(register=REGISTER, voted_for=ME, term=7, nonce="a-nonce")
    aws = Aws()
    session = cast(AwsSession, aws)
    dynamodb = DynamoDbStore(DynamoDbParameters(table="kagemusha"), "shop", session)
    await dynamodb.put(NAME, documents.encode(record), None)
    item = aws.said
    s3 = S3Store(S3Parameters(bucket="example-kagemusha"), "shop", session)
    await s3.put(NAME, documents.encode(record), None)
    owner = Owner("shop", "dns-vip", "db-01", 12)
    return {
        "record": plain(record),
        "dynamodb": item,
        "s3": aws.said,
        "route53": {"owner": plain(owner), "value": str(owner)},
    }


if __name__ == "__main__":
    main(Path(sys.argv[1]))
