"""Tests that only an authentic heartbeat of a former host is answered with a removal notice."""

from agent.comm.codec import HeartbeatFrame, encode_heartbeat
from agent.comm.keys import KEY_BYTES, Keyring
from agent.comm.removal import RemovalNotices
from agent.comm.wire import FrameDecryptor, FrameEncryptor, node_hash, path_hash
from agent.core.events import RemovalReported
from agent.core.ids import Instant, NodeId, PathId

MEMBER, FORMER, PATH = NodeId("b"), NodeId("a"), PathId("eni-0")
KEYS, INTERVAL_MS = Keyring([bytes(KEY_BYTES)]), 250
BODY = encode_heartbeat(
    HeartbeatFrame(
        sequence=1,
        challenge=bytes(8),
        echoes=(),
        leaving=False,
        version="1",
        config_digest="d",
        known=None,
        revision=None,
    )
)


def heartbeat(sender: NodeId) -> bytes:
    return FrameEncryptor(KEYS, sender, 1).encrypt(node_hash(MEMBER), path_hash(PATH), BODY)


def test_former_host_is_answered_once_per_interval_with_its_count() -> None:
    events = list[RemovalReported]()
    member = RemovalNotices(
        MEMBER, [FORMER, FORMER], KEYS, incarnation=1, interval_ms=INTERVAL_MS, on_event=events.append
    )
    former = RemovalNotices(FORMER, [], KEYS, incarnation=1, interval_ms=INTERVAL_MS, on_event=events.append)

    def answer(datagram: bytes, at: int) -> bytes | None:
        return member.answer(memoryview(datagram), PATH, FrameEncryptor(KEYS, MEMBER, at), Instant(at))

    assert answer(heartbeat(NodeId("c")), 1) is None
    assert answer(heartbeat(FORMER)[:-1], 1) is None
    notice = answer(heartbeat(FORMER), 1)
    assert notice is not None
    assert len(notice) < len(heartbeat(FORMER))
    assert answer(heartbeat(FORMER), INTERVAL_MS) is None
    assert answer(heartbeat(FORMER), INTERVAL_MS + 1) is not None

    _, body = FrameDecryptor(KEYS, FORMER, [MEMBER]).decrypt_heartbeat(notice, PATH)
    for other in (BODY, body[:-1]):
        assert not former.receive(MEMBER, other, lambda: Instant(5))
    restarted = RemovalNotices(
        FORMER, [], KEYS, incarnation=2, interval_ms=INTERVAL_MS, on_event=events.append
    )
    assert restarted.receive(MEMBER, body, lambda: Instant(4))
    assert not events, "a notice for an earlier incarnation is a replay"
    assert former.receive(MEMBER, body, lambda: Instant(5))
    assert events == [RemovalReported(Instant(5), MEMBER, 2)]
