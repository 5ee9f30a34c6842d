"""Safety rules for operator commands on a mirror's replicas, and the recovery plan when none is usable.

Invariants:
- Only a complete replica can be made authoritative, and an in-sync replica is not discarded while any node
  may still hold it complete.
- The last replica that is known to be complete is not destroyed, unless `unconvert` has left its data on
  another node as a plain filesystem.
- No replica replaces others without a confirmation that names the nodes whose writes may be lost.
- In every state of the replicas, `ReplicaSet.recovery_plan` recommends commands that these rules accept.

The command handlers, the API, the status output and the CLI all use these rules. The node that executes a
command validates it again, because the command may come from another version, or from any holder of the
cluster key. `Register.in_sync` lists the in-sync replicas, and each node's kit reports what its own disk
holds (`ReplicaReport`).
"""

from collections.abc import Collection
from dataclasses import dataclass

from agent.core.enums import Holds

# Subcommands that remove a replica from the in-sync set.
DESYNC_SUBCOMMANDS = frozenset({"pause", "resync", "full-resync"})
# The disk was replaced, whatever the in-sync set says about the replica.
REPLACED_DISK = frozenset({Holds.BLANK, Holds.FOREIGN})
_INVALID = REPLACED_DISK | {Holds.PARTIAL}
REPLICA_DEFECTS = {  # Each text completes the sentence "the replica on NODE ...".
    Holds.PARTIAL: "is incomplete and cannot be used",
    Holds.BLANK: "is blank",
    Holds.FOREIGN: "does not exist (the disk holds other data)",
    Holds.UNREADABLE: "cannot be read",
}


@dataclass(frozen=True, kw_only=True)
class Replica:
    """The state of one node's replica of a mirror."""

    node: str
    in_sync: bool  # Whether the in-sync set lists the replica as holding every acknowledged write.
    holds: Holds = Holds.UNKNOWN
    reachable: bool = True  # Whether the node's agent responds.
    as_of_s: int = 0  # Unix time up to which the replica received every write; 0 if unknown.

    @property
    def is_invalid(self) -> bool:
        """Return whether the disk is known to be blank, foreign or incomplete, even if listed as in sync."""
        return self.reachable and self.holds in _INVALID

    @property
    def is_current(self) -> bool:
        """Return whether the replica is usable now and holds every acknowledged write."""
        return self.in_sync and self.is_usable

    @property
    def is_usable(self) -> bool:
        """Return whether the node is reachable and its replica is complete, as far as is known."""
        return self.reachable and self.holds in {Holds.WHOLE, Holds.UNKNOWN}

    @property
    def is_unverifiable(self) -> bool:
        """Return whether the replica cannot be inspected: its node is unreachable or its disk unreadable.

        Such a replica may be complete.
        """
        return not self.reachable or self.holds is Holds.UNREADABLE

    @property
    def state(self) -> str:
        """Return a one-word state: "current", "older", "away", or otherwise the `Holds` value of the disk."""
        if not self.reachable:
            return "away"
        if self.is_current:
            return "current"
        return "older" if self.holds is Holds.WHOLE else self.holds.value


@dataclass(frozen=True, kw_only=True)
class RecoveryPlan:
    """The steps that return a mirror to service when no in-sync replica is usable."""

    repair_first: tuple[str, ...] = ()  # Nodes to start or repair first, because they may have newer data.
    # The command to run if that data is permanently lost; empty if no node can execute one.
    command: str = ""
    replica: Replica | None = None  # The replica that the command uses or creates.


@dataclass(frozen=True, kw_only=True)
class ReplicaSet:
    """All replicas of one mirror, with the rules that decide which operator commands are safe."""

    hierarchy: str
    tag: str
    owner: str | None  # The hierarchy's owner, if its agent responds.
    replicas: tuple[Replica, ...]  # In priority order.
    filesystem_on: tuple[str, ...] = ()  # Nodes whose disks are known to hold a plain ext4 or XFS filesystem.
    listed_in_sync: tuple[str, ...] = ()  # The register's in-sync set, which may name removed nodes.

    def replica_on(self, node: str) -> Replica:
        """Return the replica on `node`."""
        return next(replica for replica in self.replicas if replica.node == node)

    @property
    def in_sync(self) -> tuple[Replica, ...]:
        """Return the replicas in the in-sync set, except those whose disks are known not to hold the data."""
        return tuple(replica for replica in self.replicas if replica.in_sync and not replica.is_invalid)

    @property
    def possibly_newer(self) -> tuple[Replica, ...]:
        """Return the replicas that may hold newer writes than any replica that is usable now.

        If no replica is known to be in sync, return the replicas that cannot be inspected.
        """
        return self._possibly_intact_in_sync or tuple(
            replica for replica in self.replicas if replica.is_unverifiable
        )

    @property
    def removed_in_sync(self) -> tuple[str, ...]:
        """Return the in-sync set if all of its nodes were removed, as by `kage quorum force`, or ()."""
        is_listed = any(replica.in_sync or replica.node in self.listed_in_sync for replica in self.replicas)
        return () if is_listed else self.listed_in_sync

    @property
    def _is_initialized(self) -> bool:
        """Return whether the mirror has data, which is the case once the in-sync set lists any node."""
        return bool(self.listed_in_sync) or any(replica.in_sync for replica in self.replicas)

    def nodes_at_risk(self, node: str) -> tuple[str, ...]:
        """Return the nodes whose writes may be lost if the replica on `node` is made authoritative."""
        in_sync_nodes = tuple(
            replica.node for replica in self._possibly_intact_in_sync if replica.node != node
        )
        return (
            in_sync_nodes
            if self._possibly_intact_in_sync
            else (*self.removed_in_sync, *self._possibly_complete(node))
        )

    def recovery_plan(self) -> RecoveryPlan | None:
        """Return the steps that bring the mirror back in service, or None if an in-sync replica is usable."""
        if any(replica.is_current for replica in self.replicas):
            return None
        reachable = [replica for replica in self.replicas if replica.reachable]
        usable = [replica for replica in reachable if not self._force_rejection(replica)]
        repair_first = tuple(replica.node for replica in self.possibly_newer)
        if usable:
            best = max(usable, key=lambda replica: (replica.holds is Holds.WHOLE, replica.as_of_s))
            return RecoveryPlan(
                repair_first=repair_first,
                command=self._mirror_command(f"force {self.tag} {best.node}"),
                replica=best,
            )
        readable = [replica for replica in reachable if replica.holds is not Holds.UNREADABLE]
        if not readable:
            return RecoveryPlan(repair_first=repair_first or tuple(replica.node for replica in reachable))
        # Prefer a node in the in-sync set, where the hierarchy's other mirrors may hold every write.
        first = max(readable, key=lambda replica: (replica.in_sync, replica.node == self.owner))
        overwrite_option = "" if first.holds in {Holds.BLANK, Holds.UNKNOWN} else " --overwrite"
        names = ",".join(self._possibly_complete(first.node))
        lose_option = f" --lose-writes-of {names}" if names else ""
        return RecoveryPlan(
            repair_first=repair_first,
            command=self._mirror_command(f"create {self.tag} {first.node}{overwrite_option}{lose_option}"),
            replica=first,
        )

    def rejection(self, subcommand: str, node: str, *, lose: Collection[str] = ()) -> str:
        """Return the reason for rejecting a subcommand on the replica of `node`, or "" to allow it.

        `lose` lists the nodes whose writes the operator has agreed to lose.
        """
        replica = self.replica_on(node)
        match subcommand:
            case "force":
                return self._force_rejection(replica) or self.unconfirmed_loss(subcommand, node, lose)
            case "begin":
                return self._begin_rejection(replica) or self.unconfirmed_loss(subcommand, node, lose)
            case "unconvert":
                return self._unconvert_rejection(replica, lose)
            case "create" | "convert":
                return self._create_rejection(replica, lose)
            case "wipe":
                return self._wipe_rejection(replica)
            case _ if subcommand in DESYNC_SUBCOMMANDS and replica.in_sync:
                has_other_in_sync = any(other.node != node for other in self.in_sync)
                return "" if has_other_in_sync else f"the replica on {node} is the only one that is in sync"
        return ""

    def describe_loss(self, subcommand: str, node: str) -> str:
        """Describe the data that `force`, `create` or `wipe` on `node` would lose, or return "" if none."""
        if subcommand != "wipe" and (others := self.nodes_at_risk(node)):
            return f"the data that exists only on {' and '.join(others)}"
        return (
            ""
            if subcommand == "force" or self.replica_on(node).holds is Holds.BLANK
            else "the contents of its disk"
        )

    def unconfirmed_loss(self, subcommand: str, node: str, lose: Collection[str]) -> str:
        """Return a rejection if `force` or `begin` may lose writes of a node not listed in `lose`, or ""."""
        names = self.nodes_at_risk(node)
        unconfirmed = [name for name in names if name not in lose]
        if not unconfirmed:
            return ""
        command = f"kage mirror {'create' if subcommand == 'begin' else subcommand} {self.tag} {node}"
        return (
            f"{' and '.join(unconfirmed)} may have writes that {node} lacks. To accept their loss, run on "
            f"{node}: {command} --lose-writes-of {','.join(names)}"
        )

    def _force_rejection(self, replica: Replica) -> str:
        node = replica.node
        if replica.is_current:
            return (
                f"the replica on {node} is in sync. To use it, run: kage start {self.hierarchy} --hierarchy"
            )
        if replica.holds in REPLICA_DEFECTS:
            return f"the replica on {node} {REPLICA_DEFECTS[replica.holds]}"
        if not self._is_initialized and replica.holds is not Holds.WHOLE:
            return f"no replica is in sync yet. First run: kage mirror create {self.tag} {node}"
        return ""

    def _begin_rejection(self, replica: Replica) -> str:
        if self.in_sync:
            return f"the replica on {_node_names(self.in_sync)} is already in sync"
        if replica.holds not in REPLICA_DEFECTS:
            return ""
        create = f"kage mirror create {self.tag} {replica.node}"
        return (
            f"the replica of {self.tag} on {replica.node} "
            f"{REPLICA_DEFECTS[replica.holds]}. First run: {create}"
        )

    def _create_rejection(self, replica: Replica, lose: Collection[str]) -> str:
        if current := [other for other in self.replicas if other.is_current]:
            return (
                f"the replica on {_node_names(current)} is already in sync, "
                "and the other nodes' replicas are "
                "resynced from it"
            )
        complete = [other for other in self.replicas if other.reachable and other.holds is Holds.WHOLE]
        # With an empty in-sync set, the mirror has no data yet as far as the voters know.
        if not (initialized := self._is_initialized):
            complete = [other for other in complete if other.node not in {replica.node, *lose}]
        possibly_complete = self._possibly_complete(replica.node)
        option = f"--lose-writes-of {','.join(possibly_complete)}"
        if complete:
            newest = max(complete, key=lambda other: other.as_of_s)
            reason = (
                f"the replica on {_node_names(complete)} is complete. "
                f"To use it, run: kage mirror force {self.tag} {newest.node}"
            )
            return reason if initialized else f"{reason}; if you do not need its data, add {option}"
        if missing := [name for name in possibly_complete if name not in lose]:
            reason = f"the replica on {' and '.join(missing)} may be complete. Check that node first"
            return f"{reason}. If its data is lost, add {option}"
        if initialized and self.owner not in {None, replica.node}:
            stop = f"kage stop {self.hierarchy} --hierarchy"
            return f"{self.owner} is running or trying to start {self.hierarchy}. First run: {stop}"
        return ""

    def _unconvert_rejection(self, replica: Replica, lose: Collection[str]) -> str:
        """Return a rejection if the mirror is in service or the replica to unconvert may be stale, or "".

        An unreachable node may have a newer register than this node.
        """
        node = replica.node
        if self.owner is not None:
            return (
                f"{self.hierarchy} is in service on {self.owner}. "
                f"First run: kage stop {self.hierarchy} --hierarchy"
            )
        if self.in_sync and not replica.in_sync:
            return f"the replica on {node} is stale. Bring the mirror in service until {node} is in sync"
        absent = tuple(other.node for other in self.replicas if other.node != node and not other.reachable)
        newer = absent if replica.in_sync else self._possibly_complete(node)
        if missing := [name for name in newer if name not in lose]:
            return (
                f"{' and '.join(missing)} may have writes that {node} lacks. Start every node and wait until "
                f"the replicas are in sync, or accept the loss by adding --lose-writes-of {','.join(newer)}"
            )
        return ""

    @property
    def _is_unconverted(self) -> bool:
        """Return whether the mirror is stopped everywhere and an in-sync replica is a plain filesystem."""
        stopped = self.owner is None and all(replica.reachable for replica in self.replicas)
        return stopped and any(
            replica.in_sync and replica.holds is Holds.FOREIGN and replica.node in self.filesystem_on
            for replica in self.replicas
        )

    def _wipe_rejection(self, replica: Replica) -> str:
        node, others = replica.node, [other for other in self.replicas if other.node != replica.node]
        if replica.is_invalid or (replica.in_sync and self._is_unconverted):
            return ""
        if replica.in_sync:
            pause = f"kage mirror pause {self.tag} {node}"
            return (
                f"cannot erase the replica on {node} while it is in sync. If another "
                f"replica is in sync too, first run: {pause}"
            )
        has_other_complete = any(
            other.is_current or (other.reachable and other.holds is Holds.WHOLE) for other in others
        )
        if replica.holds is Holds.WHOLE and not has_other_complete:
            return f"the replica on {node} is the last one that is known to be complete"
        if replica.holds is Holds.UNREADABLE and not has_other_complete:
            return f"the replica on {node} cannot be read, and may be the last complete one"
        return ""

    @property
    def _possibly_intact_in_sync(self) -> tuple[Replica, ...]:
        """Return the replicas in the in-sync set whose data may still exist.

        This includes a node whose disk holds foreign data, because the configuration may name the wrong disk.
        """
        wrong = (
            replica
            for replica in self.replicas
            if replica.in_sync and replica.reachable and replica.holds is Holds.FOREIGN
        )
        return (*self.in_sync, *wrong)

    def _possibly_complete(self, node: str) -> tuple[str, ...]:
        others = (replica for replica in self.replicas if replica.node != node)
        return tuple(
            replica.node for replica in others if replica.is_unverifiable or replica.holds is Holds.WHOLE
        )

    def _mirror_command(self, arguments: str) -> str:
        """Return the `kage mirror` command, preceded by `kage stop` if the hierarchy has an owner.

        While a node owns the hierarchy, even one that fails to start it, no other replica may be put to use.
        """
        stop = f"kage stop {self.hierarchy} --hierarchy && " if self.owner is not None else ""
        return f"{stop}kage mirror {arguments}"


def _node_names(replicas: Collection[Replica]) -> str:
    return " and ".join(replica.node for replica in replicas)
