"""Safe rejoin of a voter that is new, has lost its stored state, or has the state of another host.

Such a voter may have forgotten a promise, and a committed register may have depended on the lost disk.

Invariants:
- The node grants no vote and takes over nothing until every forgotten promise has expired and every other
  voter has reported its newest registers. An operator's confirmation replaces the report of a voter that is
  permanently off.
- Afterwards, the node votes only in terms later than every term that it has learned of.

A new voter starts in the same way. It receives reports only from nodes whose configuration includes it, and
the arbiter's records must use the same voter list (`membership`). A report from a node with a different list
does not count, because that node may be a replaced host that was powered on again. The promises of a replaced
host bind its replacement like forgotten promises, and the replaced host can make promises until the last of
the other nodes has the new list.
"""

from collections.abc import Iterable

from agent.core.authority.election import ARBITER, Election, ElectionContext
from agent.core.authority.forced_quorum import way_out
from agent.core.authority.state import RejoinState
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import VoteRecord
from agent.core.text.force_command import command_for
from agent.core.text.phrases import Phrase, Text, message


def awaited_voters(shared: ElectionContext, elections: Iterable[Election]) -> tuple[NodeId, ...]:
    """Return the voters whose reports the rejoining node still awaits, or () if the node is not rejoining."""
    progress = shared.quorum.learning
    if progress is None or shared.quorum.removal is not None:
        return ()
    peers = tuple(peer for peer in shared.peers if peer not in progress.heard)
    arbiter_is_current = all(
        election.arbiter is None or election.arbiter.shares_voter_list for election in elections
    )
    return peers if arbiter_is_current or ARBITER in progress.heard else (*peers, ARBITER)


def ineligibility(shared: ElectionContext, elections: Iterable[Election]) -> Phrase | None:
    """Return the reason why a rejoining node cannot take over a hierarchy, or None.

    There is also no reason if the node only waits for the short promise period after every agent start.
    """
    if shared.quorum.learning is None:
        return None
    if awaited := awaited_voters(shared, elections):
        voters: list[Text] = [message("unfit-arbiter") if voter == ARBITER else voter for voter in awaited]
        return message("unfit-rejoining", voters=voters)
    return message("unfit-replacement") if _is_replacement(shared) else None


def advance(shared: ElectionContext, elections: Iterable[Election], at: Instant) -> list[Effect]:
    """Resume voting once the rejoin is complete, and raise an alarm if voters are missing for too long."""
    progress, elections = shared.quorum.learning, tuple(elections)
    assert progress is not None, "the node is not rejoining"
    deadlines = shared.deadlines
    deadlines.prevent_skip()
    for election in elections:
        # This node counts no grants for these terms, so peers that voted for a previous run can be freed.
        if election.state.claim is None and (term := _highest_term(election)) > election.state.ended:
            election.state.ended = term
            deadlines.mark_dirty(election.name)
    if awaited := awaited_voters(shared, elections):
        # Without a hierarchy, the missing vote blocks nothing. `kage init` starts every cluster in this way.
        if progress.told or not elections or not deadlines.passed(progress.tell_at, at):
            return []
        progress.told = True
        return [notify(at, Kind.STORE_FAILED, Severity.ALARM, _alarm_text(shared, awaited))]
    if not progress.has_heard_all:
        progress.has_heard_all = True
        _inherit_promises(shared, progress, at)
    is_bound = not deadlines.passed(progress.bound_until, at)
    if is_bound or not shared.store.is_idle:  # The registers learned from the peers must be on disk too.
        return []
    for election in elections:
        election.state.voter.vote = VoteRecord(hierarchy=election.name, term=_highest_term(election))
        election.state.voter.vote_serial = shared.store.next_serial
    shared.quorum.learning = None
    notice = notify(at, Kind.STORE_MENDED, Severity.INFO, message("votes-again"))
    return [shared.store.persist(), *([notice] if progress.told else [])]


def _is_replacement(shared: ElectionContext) -> bool:
    """Return whether this host replaces another host that had the same node name."""
    return shared.me in shared.cluster.replaced


def _inherit_promises(shared: ElectionContext, progress: RejoinState, at: Instant) -> None:
    """Make a replacement host wait one more promise duration, because the old host may have just voted."""
    for peer in shared.peers if _is_replacement(shared) else ():
        progress.bound_until = max(progress.bound_until, later(at, shared.promise_ms(peer)))


def _highest_term(election: Election) -> int:
    """Return the highest term that any voter has voted in, owned or given up, which bounds any lost vote."""
    terms = [election.register.term, election.arbiter.competing_term() if election.arbiter is not None else 0]
    for peer in election.shared.peers:
        if (reported := election.peer_state(peer)) is not None:
            vote = reported[1].vote
            terms += [
                reported[0].term,
                reported[1].claims,
                reported[1].gave_up,
                vote.term if vote is not None else 0,
            ]
    return max(terms)


def _alarm_text(shared: ElectionContext, awaited: tuple[NodeId, ...]) -> Phrase:
    """Build the alarm text that lists the awaited voters and explains how to confirm that one is off."""
    text = message(
        "votes-forgotten", voters=[message("the-arbiter") if voter == ARBITER else voter for voter in awaited]
    )
    if way_out(shared.cluster, shared.peers, shared.quorum):
        unreachable = [name for name in shared.peers if name not in shared.live_peers()]
        return message("if-majority-is-lost", first=text, command=command_for(unreachable))
    first_node = next((voter for voter in awaited if voter != ARBITER), None)
    return (
        text
        if first_node is None
        else message("if-voter-is-off", first=text, voter=first_node, node=shared.me)
    )
