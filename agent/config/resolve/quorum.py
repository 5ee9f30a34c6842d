"""Validation of the quorum and self-fencing settings, which together prevent split-brain.

These keys of [cluster] are checked against the nodes, [arbiter] and [fencing]. Each key is read individually,
so that the checks also run if another key of the table is invalid.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from agent.config.resolve.comm_paths import check_node_list
from agent.config.resolve.membership import was_forced
from agent.config.schema.fencing import FencingDraft
from agent.config.schema.watchdog import WatchdogSetup, min_dead_after_ms, timeouts_for
from agent.config.tables import ClusterTable
from agent.config.toml.durations import format_duration
from agent.config.toml.reader import Table, parameters_of, read_key
from agent.config.toml.values import Problems, show
from agent.core.enums import Fencing, OnAuthorityLost, Quorum
from agent.core.ids import NodeId
from agent.core.model import Cluster

_REMOVE_OR_USE_MAJORITY = 'Remove this setting, or set quorum = "majority".'


@dataclass(frozen=True)
class AuthorityDraft:
    """The partially validated quorum mode and witnesses of the cluster."""

    quorum: Quorum | None  # None if the value is invalid.
    witnesses: tuple[str, ...]


def read_authority(document: Table, nodes: list[NodeId], problems: Problems) -> AuthorityDraft:
    """Read `quorum` and `witnesses` from [cluster], and validate `on_authority_lost` and `stop_timeout`."""
    table = document.get("cluster")
    if not isinstance(table, dict):
        return AuthorityDraft(None, ())
    draft = AuthorityDraft(
        _cluster_value("quorum", table, problems), _cluster_value("witnesses", table, problems) or ()
    )
    check_node_list("witnesses", draft.witnesses, nodes, problems)
    _check_stop(table, draft.quorum, problems)
    return draft


def check_votes(
    draft: AuthorityDraft, document: Table, nodes: list[NodeId], *, fencing: FencingDraft, problems: Problems
) -> None:
    """Report arbiter, witness and fencing settings that are inconsistent with the quorum mode."""
    arbiter = "arbiter" in document
    if draft.quorum is Quorum.MAJORITY and len(nodes) == 2 and not arbiter and not was_forced(document):
        problems.add(
            ("cluster", "quorum"),
            "the cluster has only two votes, so the loss of either node would stop all services. Add an "
            '[arbiter] or a third node that only votes (cluster.witnesses), or set quorum = "none".',
        )
    if draft.quorum is Quorum.NONE:
        if arbiter:
            problems.add(
                ("arbiter",), f'the arbiter is never used with quorum = "none". {_REMOVE_OR_USE_MAJORITY}'
            )
        if draft.witnesses:
            problems.add(
                ("cluster", "witnesses"),
                f'witnesses are never used with quorum = "none". {_REMOVE_OR_USE_MAJORITY}',
            )
        if fencing.required is False:
            problems.add(
                ("fencing", "required"),
                'fencing.required cannot be false with quorum = "none", '
                "because nothing else prevents two nodes "
                f"from running the same hierarchy. {_REMOVE_OR_USE_MAJORITY}",
            )


def notes(cluster: Cluster, watchdog: WatchdogSetup | None) -> Iterator[str]:
    """Yield warnings about quorum, watchdog and self-fencing settings that are valid but risky."""
    if cluster.quorum is Quorum.NONE:
        consequence = (
            "each node fences the other, and both may be stopped"
            if cluster.fencing is Fencing.REQUIRED
            else "each node considers the other lost, and both may run the same hierarchy (split-brain)"
        )
        yield (
            'Quorum is disabled (quorum = "none"). If all comm paths between two running nodes fail, '
            f"{consequence}."
        )
        return
    if cluster.forced and cluster.voters < 3:
        yield (
            f"Quorum was forced without {', '.join(dict.fromkeys(cluster.forced))}. The cluster has only "
            f"{'one vote' if cluster.voters == 1 else 'two votes'}, so the loss of any voter stops all "
            f"services. Add voters with `kage node add{' --force' if cluster.voters == 1 else ''}` or an "
            "[arbiter] until there are three."
        )
    yield from even_votes_notes(cluster)
    if cluster.fencing is not Fencing.REQUIRED:
        yield from _watchdog_notes(cluster, watchdog)
    yield from _self_fence_notes(cluster)


def even_votes_notes(cluster: Cluster) -> Iterator[str]:
    """Yield a warning if the number of votes is even, so that the last vote adds risk but no tolerance."""
    if cluster.quorum is not Quorum.MAJORITY or cluster.voters < 4 or cluster.voters % 2:
        return
    needed = cluster.votes_needed
    risk, fix = (
        (f"The arbiter now helps only if {needed - 1} nodes are up", "Add a witness, or remove the [arbiter]")
        if cluster.arbiter
        else (
            "A split into equal halves stops all services",
            "Add an [arbiter] or a witness, or remove a node",
        )
    )
    yield (
        f"With {cluster.voters} votes, the cluster can lose "
        f"{cluster.voters - needed} of them and keep quorum, "
        f"which is no more than with {cluster.voters - 1} votes. {risk}. {fix}."
    )


def describe_voter_change(before: Cluster, after: Cluster) -> Iterator[str]:
    """Yield sentences that explain how the voters of `after` change the cluster's fault tolerance."""
    if before.quorum is not Quorum.MAJORITY or after.quorum is not Quorum.MAJORITY:
        return
    if (before.voters, before.arbiter) == (after.voters, after.arbiter):
        return
    old_needed, new_needed = before.votes_needed, after.votes_needed
    old_spare, new_spare = before.voters - old_needed, after.voters - new_needed
    yield (
        f"Quorum changes from {old_needed} of {before.voters} votes to "
        f"{new_needed} of {after.voters}. The cluster "
        f"can then lose {new_spare} of them, "
        f"{'as before' if new_spare == old_spare else f'instead of {old_spare}'}."
    )
    old_nodes, new_nodes = old_needed - before.arbiter, new_needed - after.arbiter
    if new_nodes > old_nodes and new_spare <= old_spare:
        yield (
            f"Fault tolerance decreases: services need at least {new_nodes} running nodes instead of "
            f"{old_nodes}{', even with the arbiter' if after.arbiter else ''}."
        )


def _cluster_value(key: str, table: Table, problems: Problems) -> Any:
    """Return one key of [cluster], its default if the key is missing, or None if the value is invalid."""
    if key not in table:
        return parameters_of(ClusterTable)[key].default
    return read_key(ClusterTable, key, table, where=("cluster",), problems=problems)


def _check_stop(table: Table, quorum: Quorum | None, problems: Problems) -> None:
    action = _cluster_value("on_authority_lost", table, problems)
    has_timeout = "stop_within" in table
    if action is OnAuthorityLost.STOP and quorum is Quorum.NONE:
        problems.add(
            ("cluster", "on_authority_lost"),
            'on_authority_lost has no effect with quorum = "none", because a node then never loses quorum. '
            f"{_REMOVE_OR_USE_MAJORITY}",
        )
    elif action is OnAuthorityLost.STOP and not has_timeout:
        problems.add(
            ("cluster", "stop_within"),
            'required key is missing; on_authority_lost = "stop" needs a stop_timeout, the maximum time for '
            'stopping all resources, such as "30s"',
        )
    elif has_timeout and action in (OnAuthorityLost.REBOOT, OnAuthorityLost.POWEROFF):
        problems.add(
            ("cluster", "stop_within"),
            f"stop_timeout has no effect, because on_authority_lost = {show(action)} acts immediately. "
            'Remove it, or set on_authority_lost = "stop".',
        )


def _watchdog_notes(cluster: Cluster, watchdog: WatchdogSetup | None) -> Iterator[str]:
    risk = "a node whose kernel or agent processes hang cannot self-fence before another node takes over"
    if timeouts_for(cluster) is None:
        minimum = format_duration(min_dead_after_ms(cluster))
        yield (
            f"No watchdog is used, because dead_after ({format_duration(cluster.heartbeat.dead_after_ms)}) "
            f"is too short for devices that count whole seconds, so {risk}. Add [fencing] with required = "
            f'true, or set dead_after to at least "{minimum}".'
        )
    elif watchdog is None:
        yield (
            f"No watchdog is configured, so {risk}. Create a device with `systemctl enable --now "
            "kagemusha-softdog.service`, then add a [watchdog] table to the configuration."
        )


def _self_fence_notes(cluster: Cluster) -> Iterator[str]:
    if cluster.on_authority_lost is OnAuthorityLost.POWEROFF and cluster.takeover_margin_ms < 1_000:
        yield (
            'With on_authority_lost = "poweroff", the kernel first shuts down devices, and applications '
            "keep running for a second or more, which exceeds takeover_margin. Increase takeover_margin, or "
            'set on_authority_lost = "reboot".'
        )
    if cluster.on_authority_lost is not OnAuthorityLost.STOP:
        return
    for hierarchy in cluster.hierarchies:
        remove_ms = hierarchy.remove_ms
        if remove_ms > cluster.stop_within_ms:
            yield (
                f"Stopping {hierarchy.name} can take up to {format_duration(remove_ms)} "
                "according to its remove timeouts, "
                f"which exceeds stop_timeout = {show(format_duration(cluster.stop_within_ms))}. A node that "
                "loses quorum may therefore reboot before all resources have stopped."
            )
