"""Tests of the wire format: authenticated encryption of datagrams, and encoding of heartbeats and messages.

A datagram decrypts only if it is complete and unmodified, uses the cluster key, and arrives at the intended
node on the intended path.
"""

import contextlib
from copy import copy
from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.comm.codec import (
    MAX_ECHOES,
    MAX_REPORT_BYTES,
    ChallengeEcho,
    HeartbeatFrame,
    KnownReport,
    UnreadableMessage,
    decode_heartbeat,
    decode_message,
    decode_report,
    encode_heartbeat,
    encode_message,
    encode_report,
)
from agent.comm.keys import KEY_BYTES, KEY_ID_BYTES, MAX_KEYS, Keyring
from agent.comm.wire import (
    HEADER,
    MAX_BODY_BYTES,
    MAX_DATAGRAM_BYTES,
    DropReason,
    FrameDecryptor,
    FrameEncryptor,
    InvalidFrameError,
    node_hash,
    path_hash,
)
from agent.core.enums import Phase, ResourceState
from agent.core.ids import HierarchyId, NodeId, PathId
from agent.core.messages import Register, Report, VoteReply, VoteRequest
from tests.comm.harness import ENI_0, ENI_1, FORWARD, KEYRING, OTHER_KEYRING, A, B, C, report

INCARNATION, BODY = 77, b"what node A says"


def encrypted(
    keyring: Keyring = KEYRING, sender: NodeId = A, receiver: NodeId = B, path: PathId = ENI_0
) -> bytes:
    return FrameEncryptor(keyring, sender, INCARNATION).encrypt(node_hash(receiver), path_hash(path), BODY)


def make_decryptor(keyring: Keyring = KEYRING) -> FrameDecryptor:
    return FrameDecryptor(keyring, B, [A, C])


def drop_reason(datagram: bytes, decryptor: FrameDecryptor | None = None, path: PathId = ENI_0) -> DropReason:
    with pytest.raises(InvalidFrameError) as caught:
        (decryptor or make_decryptor()).decrypt_heartbeat(datagram, path)
    return caught.value.reason


def test_decryption_returns_sender_incarnation_and_body() -> None:
    header, body = make_decryptor().decrypt_heartbeat(encrypted(), ENI_0)
    assert (header.sender, header.incarnation, body) == (A, INCARNATION, BODY)


def test_datagram_does_not_contain_plaintext_body() -> None:
    assert BODY not in encrypted()


def test_datagram_with_any_flipped_bit_is_rejected() -> None:
    genuine = encrypted()
    for position in range(len(genuine)):
        for bit in range(8):
            forged = bytearray(genuine)
            forged[position] ^= 1 << bit
            drop_reason(bytes(forged))


def test_truncated_or_extended_datagram_is_rejected() -> None:
    genuine = encrypted()
    for length in range(len(genuine)):
        assert drop_reason(genuine[:length]) in (DropReason.LENGTH, DropReason.SEAL)
    assert drop_reason(genuine + b"\0") is DropReason.SEAL
    assert drop_reason(genuine + bytes(MAX_DATAGRAM_BYTES)) is DropReason.LENGTH


def test_datagram_with_another_cluster_key_is_rejected() -> None:
    assert drop_reason(encrypted(OTHER_KEYRING)) is DropReason.KEY


def test_datagram_with_forged_key_id_fails_authentication() -> None:
    forged = bytearray(encrypted(OTHER_KEYRING))
    forged[6:10] = KEYRING.active_id
    assert drop_reason(bytes(forged)) is DropReason.SEAL


def test_nodes_in_adjacent_key_rotation_steps_can_communicate() -> None:
    old, new = b"\x01" * KEY_BYTES, b"\x02" * KEY_BYTES
    first, second, third = Keyring([old]), Keyring([old, new]), Keyring([new, old])
    for says, hears in ((first, second), (second, first), (second, third), (third, second)):
        assert make_decryptor(hears).decrypt_heartbeat(encrypted(says), ENI_0)[1] == BODY
    assert make_decryptor(Keyring([new])).decrypt_heartbeat(encrypted(third), ENI_0)[1] == BODY
    assert drop_reason(encrypted(first), make_decryptor(Keyring([new]))) is DropReason.KEY


def test_reflected_misdirected_and_unknown_datagrams_have_distinct_drop_reasons() -> None:
    assert drop_reason(encrypted(sender=B, receiver=A)) is DropReason.REFLECTED
    assert drop_reason(encrypted(receiver=C)) is DropReason.MISDIRECTED
    assert drop_reason(encrypted(), path=ENI_1) is DropReason.MISDIRECTED
    assert drop_reason(encrypted(sender=NodeId("db-99"))) is DropReason.SENDER
    assert drop_reason(b"SSH-2.0-" + bytes(80)) is DropReason.MAGIC


def test_nonce_is_unique_across_paths_and_incarnations() -> None:
    sealer = FrameEncryptor(KEYRING, A, INCARNATION)
    counters = [
        make_decryptor()
        .decrypt_heartbeat(sealer.encrypt(node_hash(B), path_hash(path), BODY), path)[0]
        .counter
        for path in (ENI_0, ENI_1, ENI_0)
    ]
    assert 0 < counters[0] < counters[1] < counters[2]
    assert (
        FrameEncryptor(KEYRING, A, INCARNATION + 1).encrypt(node_hash(B), path_hash(ENI_0), BODY)[
            HEADER.size :
        ]
        != encrypted()[HEADER.size :]
    )


def test_encryptor_restored_from_memory_snapshot_repeats_no_nonce() -> None:
    def said(by: FrameEncryptor) -> set[int]:
        datagrams = [by.encrypt(node_hash(B), path_hash(ENI_0), BODY) for _ in range(100)]
        return {HEADER.unpack_from(each)[-1] for each in datagrams}

    before = FrameEncryptor(KEYRING, A, INCARNATION)
    put_back = copy(before)
    assert said(before).isdisjoint(said(put_back))


def test_cipher_cache_is_bounded_and_ignores_forged_incarnations() -> None:
    by = make_decryptor()
    for life in range(1_000):
        forged = bytearray(FrameEncryptor(KEYRING, A, life).encrypt(node_hash(B), path_hash(ENI_0), BODY))
        forged[-1] ^= 1
        assert drop_reason(bytes(forged), by) is DropReason.SEAL
    assert not by._ciphers
    for life in range(1_000):  # The cache is also bounded for authentic incarnations, as in a long replay.
        by.decrypt_heartbeat(
            FrameEncryptor(KEYRING, A, life).encrypt(node_hash(B), path_hash(ENI_0), BODY), ENI_0
        )
    assert len(by._ciphers) <= 8


@given(st.binary(max_size=MAX_DATAGRAM_BYTES + 100))
def test_arbitrary_bytes_raise_only_invalid_frame_error(datagram: bytes) -> None:
    drop_reason(datagram)


@given(tail=st.binary(max_size=200), at=st.integers(0, HEADER.size), keep=st.integers(0, 200))
def test_partly_overwritten_datagram_raises_only_invalid_frame_error(tail: bytes, at: int, keep: int) -> None:
    genuine = encrypted()
    datagram = genuine[:at] + tail + genuine[at + keep :]
    if datagram != genuine:
        drop_reason(datagram)


@given(st.binary(max_size=300))
def test_decoding_arbitrary_body_raises_only_invalid_frame_error(body: bytes) -> None:
    for decode in (decode_heartbeat, decode_message):
        with contextlib.suppress(InvalidFrameError):
            decode(body)


def test_deeply_nested_body_raises_invalid_frame_error() -> None:
    for body in (b"\x91" * 1_000_000, b"\x92\x01\x92\xa1x" + b"\x91" * 1_000_000):
        with pytest.raises(InvalidFrameError):
            decode_message(body)


def heartbeat(**fields: object) -> HeartbeatFrame:
    full: dict[str, object] = {
        "sequence": 2**63 - 1,
        "challenge": b"c" * 8,
        "echoes": tuple(ChallengeEcho(b"e" * 8, 2**63 - 1) for _ in range(MAX_ECHOES)),
        "leaving": True,
        "version": "v" * 40,
        "config_digest": "d" * 40,
        "known": KnownReport(2**63 - 1, 2**63 - 1),
        "revision": 2**63 - 1,
    }
    return HeartbeatFrame(**{**full, **fields})  # type: ignore[arg-type]


def test_largest_heartbeat_fits_in_one_datagram() -> None:
    optional = {"keys": (b"k" * KEY_ID_BYTES,) * MAX_KEYS, "runs_ms": 2**32 - 1, "build": 99991231}
    body = encode_heartbeat(heartbeat(report=msgspec.Raw(b"\xc0" * MAX_REPORT_BYTES), **optional))
    assert len(body) <= MAX_BODY_BYTES


def test_embedded_report_must_match_heartbeat_revision() -> None:
    encoded = msgspec.Raw(msgspec.msgpack.encode(report(5)))
    frame = decode_heartbeat(encode_heartbeat(heartbeat(revision=5, report=encoded)))
    assert decode_report(frame) == report(5)
    assert decode_report(decode_heartbeat(encode_heartbeat(heartbeat()))) is None
    with pytest.raises(InvalidFrameError):
        decode_report(heartbeat(revision=6, report=encoded))


@pytest.mark.parametrize(
    "wrong",
    [
        {"challenge": b"short"},
        {"sequence": -1},
        {"echoes": (ChallengeEcho(b"e" * 8, 0),) * 5},
        {"version": "v" * 41},
        {"known": 7},
    ],
)
def test_heartbeat_with_out_of_range_field_is_rejected(wrong: dict[str, object]) -> None:
    with pytest.raises(InvalidFrameError):
        decode_heartbeat(encode_heartbeat(heartbeat(**wrong)))


REGISTER = Register(hierarchy=HierarchyId("groupware"), term=3, revision=7, owner=A, in_sync=(A, B))
VOTE_REQUEST = VoteRequest(hierarchy=REGISTER.hierarchy, term=4, register=REGISTER)
VOTE_REPLY = VoteReply(hierarchy=REGISTER.hierarchy, term=4, granted=True, register=REGISTER)


@pytest.mark.parametrize("message", [VOTE_REQUEST, VOTE_REPLY])
def test_vote_messages_round_trip_through_codec(message: VoteRequest | VoteReply) -> None:
    assert decode_message(encode_message(7, message)) == (7, message)


def test_decoder_ignores_unknown_fields_and_reads_envelope_of_unknown_messages() -> None:
    letter = msgspec.msgpack.decode(encode_message(3, report(1)))
    letter[1][1]["invented_later"] = 1
    assert decode_message(msgspec.msgpack.encode(letter)) == (3, report(1))
    dance, other = (msgspec.msgpack.decode(encode_message(4, FORWARD)) for _ in range(2))
    dance[1][1][1][0] = "dance"
    other[1][1][1][1]["hierarchy"] = ["several"]
    for body, request in ((dance, FORWARD.request), (other, FORWARD.request), ([4, ["poem", {}]], None)):
        assert decode_message(msgspec.msgpack.encode(body)) == (4, UnreadableMessage(request))


@pytest.mark.slow
@given(st.text(), st.text(), st.text(), st.text())
def test_unknown_enum_values_fall_back_without_losing_report(
    phase: str, reason: str, state: str, action: str
) -> None:
    says = msgspec.msgpack.decode(encode_report(report(1)))
    says["hierarchies"][0] |= {"phase": f"new {phase}", "waits_for": f"new {reason}"}
    says["hierarchies"][0]["resources"][2] |= {"state": f"new {state}", "action": f"new {action}"}
    heard = decode_report(heartbeat(revision=1, report=msgspec.Raw(msgspec.msgpack.encode(says))))
    (rest,) = report(1).hierarchies
    odd = replace(rest.resources[2], state=ResourceState.UNKNOWN)
    resources = (*rest.resources[:2], odd, *rest.resources[3:])
    assert heard == Report(revision=1, hierarchies=(replace(rest, phase=Phase.PROBING, resources=resources),))


def test_replaced_keys_take_effect_without_resetting_nonce_counter() -> None:
    first, second = b"\x01" * KEY_BYTES, b"\x02" * KEY_BYTES
    old, both, new = Keyring([first]), Keyring([first, second]), Keyring([second])
    mine, theirs = Keyring([first]), Keyring([first])
    sealer, hears = FrameEncryptor(mine, A, INCARNATION), make_decryptor(theirs)

    def said() -> bytes:
        return sealer.encrypt(node_hash(B), path_hash(ENI_0), BODY)

    recorded = said()
    counters = [hears.decrypt_heartbeat(recorded, ENI_0)[0].counter]
    theirs.replace_keys(both)
    mine.replace_keys(new)
    counters.append(hears.decrypt_heartbeat(said(), ENI_0)[0].counter)
    mine.replace_keys(old)  # A key that becomes active again must not reuse its earlier nonces.
    counters.append(hears.decrypt_heartbeat(said(), ENI_0)[0].counter)
    assert counters[0] < counters[1] < counters[2]
    theirs.replace_keys(new)
    assert drop_reason(recorded, hears) is DropReason.KEY
