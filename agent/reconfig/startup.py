"""Which configuration and which keys a starting agent begins with.

Keeps: a file that was edited meanwhile comes into force as it does in a running agent: by a reload
(agent.reconfig.reload), once the agent knows what runs in the cluster. Here is decided only about what a
running agent can't take up, such as other comm paths, and where nothing was ever accepted. What the owner of
all that runs goes by already is no mistake: this node was off while it changed.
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

OVERHEAR_INTERVALS = 3  # of heartbeats: a crashed agent's node can't wait long for it

Seen = Callable[
    [Config], Config
]  # as the agent of one node goes by it: `agent.config.resolve.workers.seen_by`

_log = logging.getLogger(__name__)


class Contradiction(Exception):
    """The file hasn't got what runs, and nothing else says how to go on with it."""


@dataclass(frozen=True)
class StartupConfig:
    """What to begin with."""

    config: Config
    refused: str = ""  # why the file isn't it, where that is certain already
    refused_digest: str = ""  # of that file, if it could be read


def begin_with(
    path: Path, state_dir: Path, version: str, seen: Seen = lambda config: config
) -> StartupConfig:
    """The configuration accepted last, or the file where it may be taken up at a start; as `seen` from here.

    Raises ConfigError, Contradiction, StoreError and OSError.
    """
    known = _known(state_dir, version)
    if known.by_the_first_release:  # which ran the file: what was accepted before that is out of date
        forget(state_dir)
    before = _accepted(path, state_dir, known, seen)
    if before is None:
        return StartupConfig(_first(path, known, seen))
    try:
        new = seen(load(path, kits(), before.borne))
    except ConfigError as error:
        return StartupConfig(before, str(error))
    if new.digest == before.digest:
        return StartupConfig(new)
    alone = plan(before, new, {})
    if not (alone.restarts or alone.stops) or awaited(state_dir, new.text):
        return StartupConfig(before)  # the running agent takes it up, or ends for it when its turn comes
    running = _owned(known.durable.registers, before)
    reasons = [*harm_of_a_restart(before, new, running, _here(before)), *_voted_out(before, new, state_dir)]
    if running:
        reasons = [*alone.stops, *reasons, *_unheard(before, new, state_dir)]
    mistakes = [*cut_off_by(before, new), *exposed_by(new, before)]
    owners = {each.node for each in running.values()}
    if reasons and owners and not mistakes and _go_by(owners, new, state_dir):
        reasons.clear()
    if reasons := [*reasons, *mistakes]:
        return StartupConfig(before, "\n".join(reasons), new.digest)
    return StartupConfig(new)


def begin_with_keys(config: Config, state_dir: Path) -> Keyring:
    """The key file's keys; those accepted last where it is damaged, or where peers speak by them alone.

    Raises KeyFileError where there are neither.
    """
    try:
        kept = keys.load(state_dir / KEYS)
    except keys.KeyFileError:
        return keys.load(config.key_file)
    try:
        ring = keys.load(config.key_file)
    except keys.KeyFileError as error:
        _log.warning("starting with the keys that were accepted last: %s", error)
        return kept
    return kept if set(ring.ids).isdisjoint(kept.ids) and _overhear(config, kept) else ring


def _voted_out(before: Config, new: Config, state_dir: Path) -> Iterator[str]:
    """Nodes that go by the voters before could have a majority beside those that go by the new ones.

    Where nothing is in service by this node's word, too: something may be by now, or soon.
    """
    by_vote = Quorum.MAJORITY in (before.cluster.quorum, new.cluster.quorum)
    if not by_vote or before.cluster.voters_mark == new.cluster.voters_mark:
        return
    digests = {new.digest, new.text_digest}
    try:
        heard = _overhear(before, begin_with_keys(before, state_dir))
    except keys.KeyFileError:  # without one no agent starts
        return
    if others := ", ".join(sorted(each for each, said in heard.items() if said.config_digest not in digests)):
        yield (
            f"its voters differ from those that {others} uses: "
            f"kage config apply {new.source} changes them on "
            "all nodes. Or end the agents of all nodes before you start one with the new file"
        )


def _go_by(owners: set[NodeId], config: Config, state_dir: Path) -> bool:
    """Do these nodes, none of them this one, say that they go by this configuration?"""
    if owners & _here(config):
        return False
    try:
        heard = _overhear(config, begin_with_keys(config, state_dir))
    except keys.KeyFileError:
        return False
    digests = {config.digest, config.text_digest}
    return all(owner in heard and heard[owner].config_digest in digests for owner in owners)


def _overhear(config: Config, keyring: Keyring) -> Mapping[NodeId, HeartbeatFrame]:
    """Who speaks to this machine as one of the configuration's nodes."""
    me = _here(config)
    if len(me) != 1:
        return {}
    return overhear(me.pop(), config.paths, keyring, _long_enough_s(config))


def _long_enough_s(config: Config) -> float:
    return OVERHEAR_INTERVALS * config.cluster.heartbeat.interval_ms / 1_000


def _here(config: Config) -> set[NodeId]:
    """The nodes of which this machine has an address."""
    return {node for path in config.paths for node, address in path.addresses.items() if is_local(address)}


def _accepted(path: Path, state_dir: Path, known: Loaded, seen: Seen) -> Config | None:
    """What was accepted last; None where there is nothing that this agent can use.

    It is out of date if somebody owns a hierarchy that was never accepted: an agent that kept nothing ran it.
    One that was deleted while it was down may still name an owner.
    """
    try:
        if (kept := read_kept(state_dir)) is not None:
            config = seen(parse(kept.text, path, kits(), None))
            if all(each.hierarchy in kept.hierarchies for each in _lacking(config, known)):
                return config
    except KeptDamaged as error:
        _log.warning("%s: starting with %s", error, path)
    except ConfigError as error:  # of a version or a kit that isn't here any more
        _log.warning(
            "starting with %s; the configuration that was accepted last can't be used here: %s", path, error
        )
    return None


def _first(path: Path, known: Loaded, seen: Seen) -> Config:
    """The file as it is, unless it contradicts what is known of the owners."""
    is_new = not known.boot_id
    config = seen(load(path, kits(), () if is_new else None))  # what was in force before is borne
    if lacking := _lacking(config, known):
        raise Contradiction("\n".join(_missing(path, each) for each in lacking))
    if is_new and (open_to_all := exposed_by(config, None)):
        raise ConfigError(path, [Problem(0, "fencing", each) for each in open_to_all])
    return config


def _lacking(config: Config, known: Loaded) -> list[Register]:
    """The registers of hierarchies that somebody owns and the configuration hasn't got."""
    names = {each.name for each in config.cluster.hierarchies}
    return [
        each for each in known.durable.registers if each.owner is not None and each.hierarchy not in names
    ]


def _missing(path: Path, register: Register) -> str:
    name, owner = register.hierarchy, register.owner
    return (
        f"{path}: there is no hierarchy {name}, and as far as this node knows it is in service on {owner}: "
        "add it again under that name and start the agent. Before you delete or rename it: kage "
        f"out-of-service {name}"
    )


def _known(state_dir: Path, version: str) -> Loaded:
    """What an earlier life of the agent wrote down."""

    async def read() -> Loaded:
        store = Store(state_dir / "state.db", version)
        try:
            return await store.load()
        finally:
            await store.close()

    return asyncio.run(read())


def _owned(registers: tuple[Register, ...], config: Config) -> dict[HierarchyId, InService]:
    """The hierarchies that somebody owns: nothing says that they don't run."""
    owners = {each.hierarchy: each.owner for each in registers}
    return {
        each.name: InService(owner, [resource.tag for resource in each.resources])
        for each in config.cluster.hierarchies
        if (owner := owners.get(each.name)) is not None
    }


def harm_of_a_restart(
    before: Config, new: Config, running: Mapping[HierarchyId, InService], here: Collection[NodeId]
) -> Iterator[str]:
    """What it would do to what is in service, if this machine's agent began with `new`."""
    yield from plan(before, new, running).refusals
    ours = {name: each for name, each in running.items() if each.node in here}
    found, old = plan(before, new, ours), before.resources
    added = [
        each.tag
        for spec in new.cluster.hierarchies
        for each in spec.resources
        if spec.name in ours and each.tag not in old
    ]
    if touched := [*found.removed, *found.changed, *added]:
        yield (
            f"{', '.join(touched)} would change while in service, and only a running agent can check that "
            "first: make this change separately from those that need a restart"
        )


def _unheard(before: Config, new: Config, state_dir: Path) -> Iterator[str]:
    """Nodes that hear each other on no path could both run the same: one on which they do stays as it is.

    Where no node is heard at all, nothing tells which one that is.
    """
    old = [(path.port, path.addresses) for path in before.paths]
    same = [path for path in new.paths if (path.port, path.addresses) in old]
    if len(same) == len(new.paths) == len(old):
        return
    by_old, by_new = _audible(before, new, state_dir)
    if lost := ", ".join(sorted(by_old - by_new)):
        yield (
            f"the comm paths changed, and {lost} would be heard on none of them: correct the addresses, or "
            "change one path at a time and wait until kage status shows that it is up"
        )
    elif not same and not by_new:
        yield (
            "every comm path changed while something is in service, and no other node would be heard on "
            "them: change one, restart all agents, then the others; if the other nodes have them already, "
            "restart this agent while one of those runs"
        )


def _audible(before: Config, new: Config, state_dir: Path) -> list[set[NodeId]]:
    """The nodes that this machine hears by the comm paths of each."""
    me, choices = _here(before), (before.paths, new.paths)
    if len(me) != 1:
        return [set(), set()]
    try:
        keyring = begin_with_keys(before, state_dir)
        return heard_by(me.pop(), choices, keyring, _long_enough_s(before))
    except (keys.KeyFileError, OSError) as error:
        _log.warning("it is unknown which comm paths work: %s", error)
        return [set(), set()]


def cut_off_by(before: Config, new: Config) -> Iterator[str]:
    """What would keep this machine from being heard, and isn't so now; reads the new key file."""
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
                yield f"comm_path.{path.name}.{node}: this machine has {old}, and not {address}"
            elif (path.port, address) not in known and is_local(address):
                try:
                    try_port(address, path.port)
                except OSError as error:
                    why = f"{error.strerror}: choose another one"
                    yield f"comm_path.{path.name}: port {path.port} of {address} can't be used: {why}"
