"""Rules for `kage quorum force`, the membership change that removes a lost majority of the voters.

An ordinary change (`membership_change`) is safe because majorities of the old and the new voters overlap. In
a forced change they do not, and the operator's confirmation that the lost nodes are off replaces that
argument. The change appends the lost voters to `cluster.forced`. Each survivor then restarts its agent with
the new voter list, as for any other change.

Invariants:
- A change is forced only while no majority is reachable, and it removes exactly the unreachable voters.
- No survivor still runs a hierarchy on a lease that the old voters granted.
- The lost majority may have committed registers that no survivor has seen. The survivors' replicas therefore
  leave the in-sync set, and only `kage mirror force` puts one of them to use.
- Every register that was written under the old voters is older than the survivors' registers. A lost host
  that joins again with its old disk therefore supersedes nothing.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from agent.core.authority.election import ARBITER, Election, ElectionContext
from agent.core.authority.registers import after_release
from agent.core.authority.state import QuorumState
from agent.core.enums import PeerStanding, Quorum
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import Register
from agent.core.model import Cluster, VoterList
from agent.core.state import PeerState
from agent.core.text.force_command import command_for
from agent.core.text.phrases import Phrase, message

# A forced change raises each term to this multiple of the voter list's number. No election reaches that term.
TERMS_PER_VOTER_LIST = 1_000_000


def lost_voters(before: tuple[NodeId, ...], after: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
    """Return the voters that were appended between two values of `cluster.forced`."""
    return after[len(before) :] if after[: len(before)] == before else after


def is_forced(before: Cluster, after: Cluster) -> bool:
    """Return whether the change from `before` to `after` is a forced change of the voters."""
    return before.voters_mark != after.voters_mark and bool(lost_voters(before.forced, after.forced))


def way_out(cluster: Cluster, peers: Mapping[NodeId, PeerState], quorum: QuorumState) -> str:
    """Return advice that names `kage quorum force` if the reachable voters are not a majority, or ""."""
    command = _needed_command(cluster, peers, quorum)
    return command and f"If the unreachable voters are permanently lost, run: {command}"


def force_advice(
    reason: Phrase, cluster: Cluster, peers: Mapping[NodeId, PeerState], quorum: QuorumState
) -> Phrase | None:
    """Return a reason for ineligibility with the advice of `way_out`, or None if that does not apply."""
    command = _needed_command(cluster, peers, quorum)
    return message("unfit-force-quorum", why=reason, command=command) if command else None


def _needed_command(cluster: Cluster, peers: Mapping[NodeId, PeerState], quorum: QuorumState) -> str:
    unreachable = [name for name, peer in peers.items() if peer.standing is not PeerStanding.ALIVE]
    missing = len(unreachable) + any(election.arbiter.trouble for election in quorum.seats.values())
    if cluster.quorum is not Quorum.MAJORITY or 2 * missing < cluster.voters:
        return ""
    return command_for(unreachable)


def request_rejection(
    shared: ElectionContext, elections: Collection[Election], nodes: Collection[NodeId], at: Instant
) -> str:
    """Return the reason why this node may not force quorum without `nodes`, or "" if it may."""
    me, live = shared.me, shared.live_peers()
    if shared.quorum.removal is not None:
        return f"{me} was removed from the cluster, which continues on {shared.quorum.removal.peer}"
    if responding := [node for node in nodes if node == me or node in live]:
        return f"the agent on {responding[0]} is responding, so that node is not off"
    unreachable = [name for name in shared.peers if name not in live]
    if any(_is_undetermined(shared, name, at) for name in unreachable) or any(
        election.arbiter is not None and not election.state.arbiter.read and not election.arbiter.error
        for election in elections
    ):
        return f"the agent on {me} has just started and has yet to contact every voter. Try again shortly"
    votes = 1 + len(live) + (shared.cluster.arbiter and not _lacks_arbiter(elections))
    if votes > shared.cluster.voters // 2:
        return (
            f"{votes} of {shared.cluster.voters} voters are reachable, which is a majority. "
            "Run kage status to see the next step"
        )
    if unnamed := [name for name in unreachable if name not in nodes]:
        return (
            f"{', '.join(unnamed)} cannot be reached either. Start the agent there. If the host is also "
            f"permanently off, run: {command_for(unreachable)}"
        )
    return _survivor_rejection(shared, elections)


def change_rejection(
    shared: ElectionContext, elections: Collection[Election], after: Cluster, at: Instant
) -> str:
    """Return the reason why this agent may not restart with the forced voters of `after`, or "" if it may."""
    before = shared.cluster
    lost = lost_voters(before.forced, after.forced)
    nodes = [voter for voter in lost if voter != ARBITER]
    if (
        set(after.nodes) != set(before.nodes).difference(nodes)
        or sorted(after.replaced) != sorted([*before.replaced, *nodes])
        or after.arbiter != (before.arbiter and ARBITER not in lost)
    ):
        return "only kage quorum force may add entries to cluster.forced. Restore the previous list"
    if reason := request_rejection(shared, elections, nodes, at):
        return reason
    if (ARBITER in lost) != _lacks_arbiter(elections):
        return f"the arbiter is {'available' if ARBITER in lost else 'unavailable'} on {shared.me}. Try again"
    return ""


def after_force(register: Register, lost: Collection[NodeId], voter_list: VoterList) -> Register:
    """Return the register with which a survivor starts after the voters in `lost` were removed by force.

    The register is unchanged if another survivor has already converted it. It is also unchanged if a survivor
    left the hierarchy running unattended, because no other node can have taken it over since.
    """
    term = TERMS_PER_VOTER_LIST * voter_list.number
    if register.term >= term or (register.unattended and register.owner not in lost):
        return register
    if register.owner is not None:
        register = after_release(register, successor=None, held=register.held)
    return replace(
        register,
        term=term,
        suspects=tuple(node for node in register.suspects if node not in lost),
        in_sync=_trusted_replicas(register, lost),
    )


def _trusted_replicas(register: Register, lost: Collection[NodeId]) -> tuple[NodeId, ...]:
    """Return the in-sync set of a released register, which names only lost nodes that may have newer writes.

    A set that lists no lost node proves nothing, because a survivor may have removed them from its own
    register without a majority. The lost nodes then remained eligible to take over.
    """
    nodes = tuple(voter for voter in lost if voter != ARBITER)
    if not nodes or not register.in_sync:
        return register.in_sync
    return tuple(node for node in nodes if node in register.in_sync or node == register.previous) or nodes


def _lacks_arbiter(elections: Collection[Election]) -> bool:
    """Return whether an arbiter is configured, but fails or refuses this node's voter list."""
    return any(
        election.arbiter is not None
        and (bool(election.arbiter.error) or election.arbiter.has_newer_voter_list)
        for election in elections
    )


def _is_undetermined(shared: ElectionContext, name: NodeId, at: Instant) -> bool:
    """Return whether this agent started too recently to have received a running peer's heartbeats."""
    peer = shared.peers[name]
    return peer.standing is PeerStanding.NEVER_HEARD and at < later(peer.since, shared.grant_ms)


def _survivor_rejection(shared: ElectionContext, elections: Collection[Election]) -> str:
    """Return a rejection if a survivor is too old, cannot write its state or still relies on a lease."""
    for name in shared.live_peers():
        if shared.peers[name].is_unsupported:
            return f"{name} runs a release that is too old for this cluster. Upgrade it first"
    if shared.store.error:
        return f"{shared.me} cannot write its state to disk: {shared.store.error}"
    for election in elections:
        claim = election.state.claim
        if (claim is not None and claim.renewed) or (
            election.may_still_run and not election.register.unattended
        ):
            return (
                f"{shared.me} may still be running {election.name} on a lease from the previous voters. "
                "Try again after the lease has expired"
            )
    return ""
