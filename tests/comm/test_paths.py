"""Tests of the challenge-response validation of heartbeats, using fixed times and challenges."""

import pytest

from agent.comm.codec import MAX_ECHOES, ChallengeEcho, HeartbeatFrame
from agent.comm.paths import ClockReading, PathSession, PeerSession
from agent.comm.wire import DropReason, InvalidFrameError
from agent.core.ids import Instant
from agent.core.model import Heartbeat
from tests.comm.harness import ENI_0, ENI_1

SETTINGS = Heartbeat(interval_ms=250, dead_after_ms=2_000)
INCARNATION = 5


def at(ms: float) -> ClockReading:
    return ClockReading(Instant(int(ms)), round(ms * 1_000))


def challenge(number: int) -> bytes:
    return number.to_bytes(8, "big")


def frame(sequence: int = 1, own_challenge: bytes = b"peer's..", *echoes: ChallengeEcho) -> HeartbeatFrame:
    return HeartbeatFrame(
        sequence=sequence,
        challenge=own_challenge,
        echoes=echoes,
        leaving=False,
        version="",
        config_digest="",
        known=None,
        revision=None,
    )


def peer() -> PeerSession:
    """Return the session of a peer to which challenge 1 was sent on both paths at time 1 s."""
    session = PeerSession(SETTINGS, (ENI_0, ENI_1))
    for path in session.paths.values():
        path.prepare_heartbeat(challenge(1), at(1_000))
    return session


def echoing(number: int, held_us: int = 0, sequence: int = 1) -> HeartbeatFrame:
    return frame(sequence, b"peer's..", ChallengeEcho(challenge(number), held_us))


def drop_reason(
    session: PeerSession,
    counter: int,
    heartbeat: HeartbeatFrame,
    now: ClockReading,
    incarnation: int = INCARNATION,
) -> DropReason:
    with pytest.raises(InvalidFrameError) as caught:
        session.receive(ENI_0, incarnation, counter, frame=heartbeat, now=now)
    return caught.value.reason


def test_echo_of_recent_challenge_is_accepted_and_returns_send_time() -> None:
    session = peer()
    assert session.receive(ENI_0, INCARNATION, 1, frame=echoing(1), now=at(1_010)) == 1_000
    assert session.paths[ENI_0].is_up(Instant(3_009))
    assert not session.paths[ENI_0].is_up(Instant(3_010))
    assert not session.paths[ENI_1].is_up(Instant(1_010))
    assert session.routes(Instant(1_010)) == [ENI_0]


def test_newest_of_several_echoed_challenges_is_used() -> None:
    session = peer()
    session.paths[ENI_0].prepare_heartbeat(challenge(2), at(1_250))
    heard = frame(
        1,
        b"peer's..",
        ChallengeEcho(challenge(1), 0),
        ChallengeEcho(challenge(9), 0),
        ChallengeEcho(challenge(2), 0),
    )
    assert session.receive(ENI_0, INCARNATION, 1, frame=heard, now=at(1_260)) == 1_250


def test_heartbeat_without_valid_echo_is_rejected_but_its_challenge_echoed() -> None:
    session = peer()
    session.paths[ENI_1].prepare_heartbeat(challenge(2), at(1_100))
    assert drop_reason(session, 1, frame(1, b"learnt-1"), at(1_200)) is DropReason.UNANSWERED
    assert drop_reason(session, 2, echoing(2), at(1_300)) is DropReason.UNANSWERED
    # Challenge 1 was sent 2 s ago and has expired.
    assert drop_reason(session, 3, echoing(1), at(3_000)) is DropReason.UNANSWERED
    assert session.incarnation is None
    _, echoes = session.paths[ENI_0].prepare_heartbeat(challenge(3), at(3_050))
    assert echoes == (ChallengeEcho(b"peer's..", 50_000),)


def test_duplicate_or_reordered_datagram_is_rejected_as_replay() -> None:
    session = peer()
    session.receive(ENI_0, INCARNATION, 7, frame=echoing(1), now=at(1_010))
    assert drop_reason(session, 7, echoing(1), at(1_011)) is DropReason.REPLAY
    assert drop_reason(session, 6, echoing(1), at(1_012)) is DropReason.REPLAY
    session.receive(
        ENI_1, INCARNATION, 6, frame=echoing(1), now=at(1_013)
    )  # Each path has its own replay counter.
    session.receive(ENI_0, INCARNATION, 8, frame=echoing(1), now=at(1_014))


def test_round_trip_time_excludes_peer_hold_time() -> None:
    session = peer()
    session.receive(ENI_0, INCARNATION, 1, frame=echoing(1, held_us=200_000), now=at(1_203.5))
    assert session.paths[ENI_0].rtt_ms == 3.5


def test_new_incarnation_is_accepted_immediately_and_old_one_rejected() -> None:
    session = peer()
    session.receive(ENI_0, INCARNATION, 100, frame=echoing(1), now=at(1_010))
    session.paths[ENI_0].prepare_heartbeat(challenge(2), at(1_250))
    session.paths[ENI_0].prepare_heartbeat(challenge(3), at(1_500))
    session.receive(ENI_0, 3, 1, frame=echoing(3), now=at(1_510))
    # A delayed heartbeat of the old incarnation.
    assert drop_reason(session, 101, echoing(2), at(1_520)) is DropReason.OLD_LIFE
    assert session.incarnation == 3


def test_wrongly_chosen_incarnation_is_corrected_by_next_heartbeat() -> None:
    session = peer()
    session.receive(ENI_0, INCARNATION, 1, frame=echoing(1), now=at(1_010))
    session.paths[ENI_0].prepare_heartbeat(challenge(2), at(1_250))
    session.receive(ENI_0, 3, 1, frame=echoing(2), now=at(1_260))
    session.paths[ENI_0].prepare_heartbeat(challenge(3), at(1_500))
    session.receive(ENI_0, INCARNATION, 2, frame=echoing(3), now=at(1_510))
    assert session.incarnation == INCARNATION


def test_heartbeats_of_incarnation_that_left_are_rejected() -> None:
    session = peer()
    session.receive(ENI_0, INCARNATION, 1, frame=echoing(1), now=at(1_010))
    session.mark_left()
    assert session.routes(Instant(1_010)) == []
    assert drop_reason(session, 2, echoing(1), at(1_020)) is DropReason.OLD_LIFE
    session.paths[ENI_0].prepare_heartbeat(challenge(2), at(1_250))
    session.receive(ENI_0, 3, 1, frame=echoing(2), now=at(1_260))
    assert session.incarnation == 3


def test_replayed_old_incarnations_do_not_evict_current_echo() -> None:
    session = peer()
    session.receive(ENI_0, INCARNATION, 1, frame=echoing(1), now=at(1_010))
    line = session.paths[ENI_0]
    for life in range(100, 150):
        drop_reason(session, 1, frame(1, challenge(life)), at(1_020 + life), life)
    _, echoes = line.prepare_heartbeat(challenge(3), at(1_252), session.incarnation)
    assert len(echoes) == MAX_ECHOES
    assert echoes[0].challenge == b"peer's.."
    assert len(line._incarnations) <= 2 * MAX_ECHOES


def test_number_of_stored_challenges_is_bounded() -> None:
    line = PathSession(SETTINGS)
    for number in range(10_000):
        line.prepare_heartbeat(challenge(number), at(1_000))
    assert len(line._sent) <= 256


def test_loss_covers_last_100_heartbeats_and_includes_silence() -> None:
    line = PathSession(SETTINGS)
    assert line.loss_percent(Instant(0)) is None
    for sequence in range(1, 201):
        if sequence <= 100 or sequence % 4:
            line.record_accepted(sequence, at(0), 0, at(sequence * 250))
    assert line.loss_percent(Instant(199 * 250)) == 24
    line.record_accepted(200, at(0), 0, at(200 * 250))
    assert line.loss_percent(Instant(200 * 250)) == 24
    assert line.loss_percent(Instant(201 * 250)) == 24  # The next heartbeat may still be in transit.
    assert line.loss_percent(Instant(251 * 250)) == pytest.approx(24 - 12 + 50)
    assert line.loss_percent(Instant(1_000 * 250)) == 100
    line.record_accepted(1_000, at(0), 0, at(1_000 * 250))
    assert line.loss_percent(Instant(1_000 * 250)) == 99


def test_immediate_reply_is_allowed_once_per_interval() -> None:
    line = PathSession(SETTINGS)
    assert [line.allow_immediate_reply(Instant(ms)) for ms in (0, 1, 249, 250, 251)] == [
        True,
        False,
        False,
        True,
        False,
    ]
