"""Selection of the configuration and the keys that a starting agent uses.

A file that was edited while the agent was down is normally activated as in a running agent: by a reload
(`agent.reconfig.reload`), once the agent knows which resources run in the cluster. This module decides only
about changes that require a restart, such as new comm paths, and about nodes that have no saved
configuration.

Such a change is accepted if the owners of all running hierarchies already use it, because that shows that
this node was merely down while the cluster changed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from agent.comm import keys
from agent.comm.codec import HeartbeatFrame
from agent.comm.keys import Keyring
from agent.comm.passive_probe import heard_by, overhear
from agent.comm.sockets import is_local, try_port
from agent.config.diff import InService, plan
from agent.config.errors import ConfigError, Problem
from agent.config.load import load, parse
from agent.config.model import Config
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Register
from agent.fencing.secretfiles import exposed_by
from agent.reconfig.active import KEYS, KeptDamaged, forget, read_kept
from agent.reconfig.history import awaited
from agent.storage.state import Loaded, Store
from recovery_kits.registry import kits

# The number of heartbeat intervals to listen for peers. It is small because the node of a crashed agent
# cannot wait long for the restart.
OVERHEAR_INTERVALS = 3

# Converts a configuration to one node's view of it. See `agent.config.resolve.workers.seen_by`.
Seen = Callable[[Config], Config]

_log = logging.getLogger(__name__)


class Contradiction(Exception):
    """The configuration file lacks a hierarchy that is in service, and no saved configuration is usable."""


@dataclass(frozen=True)
class StartupConfig:
    """The configuration that an agent starts with, and the reason if the file on disk was rejected."""

    config: Config
    refused: str = ""  # the reason why the configuration file was rejected at startup, or ""
    refused_digest: str = ""  # the digest of the rejected file, or "" if it could not be parsed


def begin_with(
    path: Path, state_dir: Path, version: str, seen: Seen = lambda config: config
) -> StartupConfig:
    """Choose between the saved configuration and the configuration file for a starting agent.

    The file is used if there is no saved configuration, if it is equivalent to the saved one, or if it
    contains a safe change that requires a restart. `localize` converts a configuration to this node's view.

    Raise ConfigError, MissingHierarchyError, StoreError or OSError if the agent cannot start.
    """
    stored = _known(state_dir, version)
    # The first release always used the file, so a configuration saved before it ran is out of date.
    if stored.by_the_first_release:
        forget(state_dir)
    before = _accepted(path, state_dir, stored, seen)
    if before is None:
        return StartupConfig(_first(path, stored, seen))
    try:
        new = seen(load(path, kits(), before.borne))
    except ConfigError as error:
        return StartupConfig(before, str(error))
    if new.digest == before.digest:
        return StartupConfig(new)
    idle_plan = plan(before, new, {})
    if not (idle_plan.restarts or idle_plan.stops) or awaited(state_dir, new.text):
        return StartupConfig(before)  # The running agent reloads the file, or restarts for it in its turn.
    running = _owned(stored.durable.registers, before)
    reasons = [*harm_of_a_restart(before, new, running, _here(before)), *_voted_out(before, new, state_dir)]
    if running:
        reasons = [*idle_plan.stops, *reasons, *_unheard(before, new, state_dir)]
    errors = [*cut_off_by(before, new), *exposed_by(new, before)]
    owners = {service.node for service in running.values()}
    if reasons and owners and not errors and _go_by(owners, new, state_dir):
        reasons.clear()
    if reasons := [*reasons, *errors]:
        return StartupConfig(before, "\n".join(reasons), new.digest)
    return StartupConfig(new)


def begin_with_keys(config: Config, state_dir: Path) -> Keyring:
    """Return the keys that a starting agent uses, which are normally those in the key file.

    Fall back to the saved keys if the key file is unusable, or if it shares no key with them while peers
    still use them. Raise KeyFileError if neither source is usable.
    """
    try:
        saved = keys.load(state_dir / KEYS)
    except keys.KeyFileError:
        return keys.load(config.key_file)
    try:
        from_file = keys.load(config.key_file)
    except keys.KeyFileError as error:
        _log.warning("Cannot use the key file; starting with the last accepted keys: %s", error)
        return saved
    return saved if set(from_file.ids).isdisjoint(saved.ids) and _overhear(config, saved) else from_file


def _voted_out(before: Config, new: Config, state_dir: Path) -> Iterator[str]:
    """Yield an error message if `new` changes the set of voters while a running peer does not use `new`.

    Nodes with the old and the new set of voters could form two separate majorities. The check applies even if
    this node knows of no hierarchy in service, because one may have started since or may start soon.
    """
    uses_majority = Quorum.MAJORITY in (before.cluster.quorum, new.cluster.quorum)
    if not uses_majority or before.cluster.voters_mark == new.cluster.voters_mark:
        return
    digests = {new.digest, new.text_digest}
    try:
        heartbeats = _overhear(before, begin_with_keys(before, state_dir))
    except keys.KeyFileError:  # The agent cannot start without keys anyway.
        return
    if others := ", ".join(
        sorted(peer for peer, frame in heartbeats.items() if frame.config_digest not in digests)
    ):
        yield (
            f"the file's set of voters differs from the one in use on {others}. "
            f"Run kage config apply {new.source} to change it on "
            "all nodes, or stop the agents on all nodes before you start one with the new file."
        )


def _go_by(owners: set[NodeId], config: Config, state_dir: Path) -> bool:
    """Return whether all `owners` are other nodes whose heartbeats show that they use `config`."""
    if owners & _here(config):
        return False
    try:
        heartbeats = _overhear(config, begin_with_keys(config, state_dir))
    except keys.KeyFileError:
        return False
    digests = {config.digest, config.text_digest}
    return all(owner in heartbeats and heartbeats[owner].config_digest in digests for owner in owners)


def _overhear(config: Config, keyring: Keyring) -> Mapping[NodeId, HeartbeatFrame]:
    """Listen passively on the comm paths of `config`, and return a heartbeat of each peer that sends one."""
    me = _here(config)
    if len(me) != 1:
        return {}
    return overhear(me.pop(), config.paths, keyring, _long_enough_s(config))


def _long_enough_s(config: Config) -> float:
    return OVERHEAR_INTERVALS * config.cluster.heartbeat.interval_ms / 1_000


def _here(config: Config) -> set[NodeId]:
    """Return the configured nodes that have a comm path address on this host."""
    return {node for path in config.paths for node, address in path.addresses.items() if is_local(address)}


def _accepted(path: Path, state_dir: Path, known: Loaded, seen: Seen) -> Config | None:
    """Return the saved configuration, or None if it is missing, unusable or out of date.

    It is out of date if a hierarchy has an owner but was never part of a saved configuration, which means
    that an agent version that saves no configuration has run since. A hierarchy that was saved earlier is no
    such evidence, because its register may still name an owner after it was stopped and deleted.
    """
    try:
        if (saved := read_kept(state_dir)) is not None:
            config = seen(parse(saved.text, path, kits(), None))
            if all(register.hierarchy in saved.hierarchies for register in _lacking(config, known)):
                return config
    except KeptDamaged as error:
        _log.warning("Cannot read the last accepted configuration: %s. Starting with %s.", error, path)
    except ConfigError as error:  # It may need an agent version or a kit that is no longer installed.
        _log.warning(
            "Starting with %s because the last accepted configuration is not valid on this host: %s",
            path,
            error,
        )
    return None


def _first(path: Path, known: Loaded, seen: Seen) -> Config:
    """Load the configuration file on a node that has no usable saved configuration.

    Raise MissingHierarchyError if the file lacks a hierarchy that has an owner. Raise ConfigError if it is
    invalid or, on a new node, if other users can read a fencing secret.
    """
    is_new = not known.boot_id
    # On a node that has run before, existing violations are grandfathered.
    config = seen(load(path, kits(), () if is_new else None))
    if orphaned := _lacking(config, known):
        raise Contradiction("\n".join(_missing(path, register) for register in orphaned))
    if is_new and (exposed := exposed_by(config, None)):
        raise ConfigError(path, [Problem(0, "fencing", problem) for problem in exposed])
    return config


def _lacking(config: Config, known: Loaded) -> list[Register]:
    """Return the registers (ownership records) of hierarchies that have an owner but are not in `config`."""
    names = {hierarchy.name for hierarchy in config.cluster.hierarchies}
    return [
        register
        for register in known.durable.registers
        if register.owner is not None and register.hierarchy not in names
    ]


def _missing(path: Path, register: Register) -> str:
    name, owner = register.hierarchy, register.owner
    return (
        f"{path}: hierarchy {name} is missing, but was last known to be in service on {owner}. "
        "Add it again under the same name and start the agent. Before you delete or rename it, run kage "
        f"out-of-service {name}."
    )


def _known(state_dir: Path, version: str) -> Loaded:
    """Load the durable state that the agent's previous run left in `state.db`."""

    async def read() -> Loaded:
        store = Store(state_dir / "state.db", version)
        try:
            return await store.load()
        finally:
            await store.close()

    return asyncio.run(read())


def _owned(registers: tuple[Register, ...], config: Config) -> dict[HierarchyId, InService]:
    """Return the hierarchies that have an owner, assuming that all of their resources are in service."""
    owners = {register.hierarchy: register.owner for register in registers}
    return {
        hierarchy.name: InService(owner, [resource.tag for resource in hierarchy.resources])
        for hierarchy in config.cluster.hierarchies
        if (owner := owners.get(hierarchy.name)) is not None
    }


def harm_of_a_restart(
    before: Config, new: Config, running: Mapping[HierarchyId, InService], here: Collection[NodeId]
) -> Iterator[str]:
    """Yield the reasons why restarting this host's agent with `new` would disrupt the `running` hierarchies.

    `local_nodes` contains the node name of this host.
    """
    yield from plan(before, new, running).refusals
    local = {name: service for name, service in running.items() if service.node in here}
    local_plan, old = plan(before, new, local), before.resources
    added = [
        resource.tag
        for spec in new.cluster.hierarchies
        for resource in spec.resources
        if spec.name in local and resource.tag not in old
    ]
    if touched := [*local_plan.removed, *local_plan.changed, *added]:
        yield (
            f"{', '.join(touched)} would change while in service, which only a running agent can validate. "
            "Apply this change separately from the changes that require a restart."
        )


def _unheard(before: Config, new: Config, state_dir: Path) -> Iterator[str]:
    """Yield an error message if the comm paths of `new` would disconnect this node from its peers.

    Nodes that share no comm path could both run the same hierarchy (split-brain), so a working path must
    remain. If no peer is reachable at all, the working paths are unknown, and at least one path must stay
    unchanged.
    """
    old = [(path.port, path.addresses) for path in before.paths]
    unchanged = [path for path in new.paths if (path.port, path.addresses) in old]
    if len(unchanged) == len(new.paths) == len(old):
        return
    reachable_before, reachable_after = _audible(before, new, state_dir)
    if lost := ", ".join(sorted(reachable_before - reachable_after)):
        yield (
            f"the comm paths changed, and {lost} would be unreachable on all of them. Correct the addresses, "
            "or change one path at a time and wait until kage status shows that it is up."
        )
    elif not unchanged and not reachable_after:
        yield (
            "every comm path changed while a hierarchy is in service, and no other node is reachable on the "
            "new paths. Change one path, restart all agents, then change the others. If the other nodes "
            "already use the new paths, restart this agent while one of them is running."
        )


def _audible(before: Config, new: Config, state_dir: Path) -> list[set[NodeId]]:
    """Return two sets of peers: those whose heartbeats arrive on the old comm paths, and on the new ones."""
    me, path_sets = _here(before), (before.paths, new.paths)
    if len(me) != 1:
        return [set(), set()]
    try:
        keyring = begin_with_keys(before, state_dir)
        return heard_by(me.pop(), path_sets, keyring, _long_enough_s(before))
    except (keys.KeyFileError, OSError) as error:
        _log.warning("Cannot determine which comm paths work: %s", error)
        return [set(), set()]


def cut_off_by(before: Config, new: Config) -> Iterator[str]:
    """Yield an error message for each change in `new` that would stop this host from reaching its peers.

    These are an unusable new key file, a new address that this host does not have, and a new port that cannot
    be bound. Performs blocking I/O.
    """
    if new.key_file != before.key_file:
        try:
            keys.load(new.key_file)
        except keys.KeyFileError as error:
            yield str(error)
    known = {(path.port, address) for path in before.paths for address in path.addresses.values()}
    old_paths = {path.name: path.addresses for path in before.paths}
    for path in new.paths:
        for node, address in path.addresses.items():
            old = old_paths.get(path.name, {}).get(node)
            if old is not None and old != address and is_local(old) and not is_local(address):
                yield f"comm_path.{path.name}.{node}: this host has the address {old}, not {address}"
            elif (path.port, address) not in known and is_local(address):
                try:
                    try_port(address, path.port)
                except OSError as error:
                    reason = f"{error.strerror}. Choose another port."
                    yield f"comm_path.{path.name}: cannot use port {path.port} on {address}: {reason}"
