"""A TOML file to a checked `Config`, or a `ConfigError` with everything that is wrong with it."""

from __future__ import annotations

import hashlib
import json
import re
import stat
import tomllib
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from agent.config.errors import Borne, ConfigError, Excess, Loopback, Problem
from agent.config.model import AwsSetup, Config, PathAddresses, SelfFence, SelfFenceTable
from agent.config.resolve import (
    address_warnings,
    comm_paths,
    hierarchies,
    managed_pools,
    membership,
    quorum,
    start_order,
    workers,
)
from agent.config.resolve.conflicts import clash_text, find_clashes
from agent.config.resolve.replication_path import check_replication_paths
from agent.config.resolve.resources import Kits
from agent.config.schema.arbiter import ArbiterParameters, read_arbiter, read_former
from agent.config.schema.console import ConsoleSetup, read_console
from agent.config.schema.fencing import FencingDraft, read_fencing
from agent.config.schema.health import HealthSetup, read_health
from agent.config.schema.notify import NotifySetup, read_notify
from agent.config.schema.watchdog import WatchdogSetup
from agent.config.tables import ClusterTable
from agent.config.toml.positions import Where, find_lines, show_key
from agent.config.toml.reader import Table, read, refuse_unknown, subtable
from agent.config.toml.values import Problems
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Cluster, CommPath
from agent.system.text import decoded

T = TypeVar("T")
_Faults = dict[Borne, tuple[Where, str]]  # each with its place, and what to do

MAX_BYTES = 1 << 20  # a thousand resources fit in a tenth of it
MOST_RESOURCES, MOST_HIERARCHIES, MOST_VOTING = 1_000, 100, 32  # docs/limits.md
_SPLIT = "split them into two clusters"
_TOP_KEYS = (
    *("cluster", "comm_path", "hierarchy", "arbiter", "fencing", "watchdog", "aws", "self_fence"),
    *("notify", "console", "pool", "rule", "class", "health"),
)
_POSITION = re.compile(r" \(at (?:line (\d+), column (\d+)|end of document)\)\Z")
_KEY_TUPLE, _KEY = re.compile(r"\('.*\)"), re.compile(r"'([^']*)'")
_REMEDIES = (  # how tomllib's messages begin, and what to do
    ("Invalid value", 'a string needs straight quotes ("), a list brackets; true and false are lower case'),
    ("Cannot overwrite a value", "this key or table is there twice; keep one of them"),
    ("Unclosed array", "a list ends with ]"),
    ("Cannot declare", "put all keys of a table under one header"),
    ("Expected newline", "one key = value on each line; a number can't begin with 0"),
    ("Expected '='", 'write key = "value"'),
    ("Illegal character '\\n'", "a string ends on the line where it begins"),
    ("Found invalid character '\\n'", "a string ends on the line where it begins"),
    ("Found invalid character '\\r'", "save the file with the line ends of Unix or Windows"),
    ("Unescaped '\\' in a string", "write \\\\ for a backslash, or put the string in single quotes"),
)


def load(path: Path, kits: Kits, borne: Collection[Borne] | None = ()) -> Config:
    """Read and check the file at `path`; raises ConfigError, also for a file that can't be read.

    `borne`: as for `parse`.
    """
    return parse(read_text(path), path, kits, borne)


def read_text(path: Path) -> str:
    """The text of a configuration file; raises ConfigError."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise ConfigError(path, [Problem(0, "", "is not a regular file; name the cluster's TOML file")])
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError as error:
        raise ConfigError(path, [Problem(0, "", "doesn't exist: create it, or name another file")]) from error
    except OSError as error:
        raise ConfigError(path, [Problem(0, "", f"can't be read: {error.strerror or error}")]) from error
    if not data:
        problem = (
            "is empty, perhaps because the power failed just after it was written; copy it from another node"
        )
        raise ConfigError(path, [Problem(0, "", problem)])
    if len(data) > MAX_BYTES:
        raise ConfigError(path, [Problem(0, "", "is larger than 1 MiB; a configuration is a few kilobytes")])
    try:
        return decoded(data, "strict")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(path, [Problem(line, "", "is not UTF-8 text; save the file as UTF-8")]) from error


def parse(text: str, source: Path, kits: Kits, borne: Collection[Borne] | None = ()) -> Config:
    """Check the text of a configuration file; raises ConfigError. `source` is named in its messages.

    `borne` is what has been in force since before it was refused: it is told as notes. None: the whole file
    is in force, so all of that is borne.
    """
    document, lines = _decode(text, source)
    large = _too_large(document)  # before each is read, which would take long
    if refused := _not_borne(large, borne):
        raise ConfigError(source, [Problem(0, show_key(where), why) for where, why in refused])
    problems = Problems(lines)
    draft = _read_all(document, kits, problems)
    run = [*draft.hierarchies, *(pool.instance for pool in draft.pools)]
    faults = large | _too_many_voting(draft.nodes)
    faults |= {each: (each.where, clash_text(each, problems)) for each in find_clashes(draft.paths, run)}
    faults |= {Loopback(where): (where, why) for where, why in comm_paths.loopbacks(draft.paths)}
    for where, why in _not_borne(faults, borne):
        problems.add(where, why)
    if found := problems.sorted():
        raise ConfigError(source, found)
    assert draft.cluster is not None, "a refused table has a problem"
    assert draft.aws is not None, "a refused table has a problem"
    assert draft.self_fence is not None, "a refused table has a problem"
    paths = comm_paths.finish_paths(draft.paths, draft.cluster, draft.nodes)
    cluster = _finish_cluster(draft, draft.cluster, paths)
    return Config(
        source=source,
        text=text,
        digest=digest_of(json.dumps([document, draft.nodes], sort_keys=True)),  # the nodes' order counts
        text_digest=digest_of(text),
        cluster=cluster,
        key_file=draft.cluster.key_file,
        paths=paths,
        resources=hierarchies.finish_setups(run),
        pools=tuple(pool.finish() for pool in draft.pools),
        guests=workers.addresses_of(draft.workers, draft.paths),
        aws=draft.aws,
        self_fence=SelfFence(
            command=draft.self_fence.command, on_authority_lost=draft.cluster.on_authority_lost
        ),
        arbiter=draft.arbiter,
        former_arbiter=draft.former_arbiter,
        fencing_levels=draft.fencing.levels,
        watchdog=draft.watchdog,
        isolation_check=draft.cluster.isolation_check,
        notify=draft.notify,
        console=draft.console,
        health=draft.health,
        compare=hierarchies.compared(draft.hierarchies),
        after=start_order.order_of(draft.hierarchies),
        notes=(
            *comm_paths.notes(paths),
            *quorum.notes(cluster, draft.watchdog),
            *hierarchies.notes(run),
            *address_warnings.notes(draft.hierarchies),
            *(f"{show_key(where)}: {why}." for where, why in faults.values()),
        ),
        borne=tuple(faults),
    )


def _not_borne(faults: _Faults, borne: Collection[Borne] | None) -> list[tuple[Where, str]]:
    return [told for each, told in faults.items() if borne is not None and each not in borne]


def _too_large(document: Table) -> _Faults:
    """Of hierarchies, and of pools, which workers run alike. What isn't a table is refused elsewhere."""
    faults: _Faults = {}
    for key, groups, members in (
        ("hierarchy", "hierarchies", "resources"),
        ("pool", "pools", "resources of pools"),
    ):
        tables = document.get(key)
        each_table = tables.values() if isinstance(tables, dict) else ()
        resources = [each.get("resource") for each in each_table if isinstance(each, dict)]
        for count, what, most in (
            (sum(len(each) for each in resources if isinstance(each, dict)), members, MOST_RESOURCES),
            (len(resources), groups, MOST_HIERARCHIES),
        ):
            if count > most:
                why = f"there are {count:,} {what}, and an agent supports at most {most:,}: {_SPLIT}"
                faults[Excess(what)] = (key,), why
    return faults


def _too_many_voting(nodes: Collection[NodeId]) -> _Faults:
    if len(nodes) <= MOST_VOTING:
        return {}
    why = f"there are {len(nodes)} nodes that vote, and a cluster supports at most {MOST_VOTING}"
    return {Excess("nodes"): (("comm_path",), f"{why}: {_SPLIT}, or name some in cluster.workers")}


def digest_of(text: str) -> str:
    """The same for the same text; 12 hex digits."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:12]


@dataclass(frozen=True, kw_only=True)
class _Draft:
    """Every table as far as it could be read; None where there is none, or it was refused."""

    cluster: ClusterTable | None
    paths: list[comm_paths.PathDraft]
    nodes: list[NodeId]
    workers: list[NodeId]
    witnesses: tuple[str, ...]
    hierarchies: list[hierarchies.HierarchyDraft]
    pools: list[managed_pools.PoolDraft]
    arbiter: ArbiterParameters | None
    former_arbiter: ArbiterParameters | None
    fencing: FencingDraft
    watchdog: WatchdogSetup | None
    aws: AwsSetup | None
    self_fence: SelfFenceTable | None
    notify: tuple[NotifySetup, ...]
    console: ConsoleSetup | None
    health: tuple[HealthSetup, ...]


def _read_all(document: Table, kits: Kits, problems: Problems) -> _Draft:
    """Read every table, and check what depends on several."""
    refuse_unknown(document, _TOP_KEYS, (), problems)
    if "cluster" not in document:
        problems.add((), "the table [cluster] is missing; write one with a name and a key_file")
    paths = comm_paths.read_paths(document, problems)
    everybody = comm_paths.nodes_of(paths)
    working = workers.read_workers(document, everybody, problems)
    nodes = [node for node in everybody if node not in working]
    voting = quorum.read_authority(document, nodes, problems)
    drafts = hierarchies.read_hierarchies(
        managed_pools.for_balancers(document, paths),
        nodes,
        voting.witnesses,
        kits=kits,
        problems=problems,
        workers=working,
        placed=managed_pools.run_here(document),
    )
    start_order.check_order(drafts, problems)
    check_replication_paths(document, drafts, [path.name for path in paths], problems)
    running = {node for draft in drafts for node in draft.nodes}
    fencing = read_fencing(document, nodes, running, problems)
    quorum.check_votes(voting, document, nodes, fencing=fencing, problems=problems)
    pools = managed_pools.read_instances(document, working, drafts, kits=kits, problems=problems)
    run = [HierarchyId(each.name) for each in (*drafts, *(pool.instance for pool in pools))]
    balanced = [HierarchyId(pool.instance.name) for pool in pools if pool.is_balanced]
    return _Draft(
        cluster=_read_table(ClusterTable, document, "cluster", problems) if "cluster" in document else None,
        paths=paths,
        nodes=nodes,
        workers=working,
        witnesses=voting.witnesses,
        hierarchies=drafts,
        pools=pools,
        arbiter=read_arbiter(document, problems),
        former_arbiter=read_former(document, problems),
        fencing=fencing,
        watchdog=_read_table(WatchdogSetup, document, "watchdog", problems)
        if "watchdog" in document
        else None,
        aws=_read_table(AwsSetup, document, "aws", problems),
        self_fence=_read_table(SelfFenceTable, document, "self_fence", problems),
        notify=read_notify(document, [draft.name for draft in drafts], problems),
        console=read_console(document, problems),
        health=read_health(document, run, balanced, problems),
    )


def _read_table(cls: type[T], document: Table, key: str, problems: Problems) -> T | None:
    table = subtable(document, key, (), problems=problems)
    return None if table is None else read(cls, table, (key,), problems)


def _finish_cluster(draft: _Draft, table: ClusterTable, paths: tuple[PathAddresses, ...]) -> Cluster:
    region = draft.aws.region if draft.aws else None
    return Cluster(
        name=table.name,
        nodes=tuple(draft.nodes),
        paths=tuple(CommPath(name=path.name, priority=path.priority) for path in paths),
        hierarchies=tuple(hierarchies.finish_hierarchy(each) for each in draft.hierarchies),
        heartbeat=table.heartbeat(),
        quorum=table.quorum,
        witnesses=tuple(NodeId(witness) for witness in draft.witnesses),
        arbiter=draft.arbiter is not None,
        arbiters=tuple(
            membership.arbiter_mark(each, region) for each in (draft.former_arbiter, draft.arbiter) if each
        ),
        replaced=tuple(NodeId(node) for node in table.replaced),
        voters_mark=membership.mark(
            draft.nodes, table.replaced, draft.arbiter, region, former=draft.former_arbiter
        ),
        takeover_margin_ms=table.takeover_margin_ms,
        alone_ms=table.arbiter_silence_ms,
        on_authority_lost=table.on_authority_lost,
        stop_within_ms=table.stop_within_ms or 0,
        fencing=draft.fencing.mode(table.quorum),
        isolation_check=bool(table.isolation_check),
        startup_grace_ms=table.startup_grace_ms,
    )


def _decode(text: str, source: Path) -> tuple[dict[str, Any], dict[Where, int]]:
    try:
        return tomllib.loads(text), find_lines(text)
    except RecursionError as error:
        raise ConfigError(source, [Problem(0, "", "is nested too deeply to be a configuration")]) from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(source, [_syntax_problem(str(error), text)]) from error
    except ValueError as error:  # an integer of thousands of digits; tomllib lets int's own error out
        raise ConfigError(source, [Problem(0, "", f"is not valid TOML: {error}")]) from error


def _syntax_problem(message: str, text: str) -> Problem:
    position = _POSITION.search(message)
    reason = _KEY_TUPLE.sub(lambda keys: f"[{'.'.join(_KEY.findall(keys[0]))}]", _POSITION.sub("", message))
    at_end = position is None or position[1] is None
    line = text.rstrip().count("\n") + 1 if at_end or position is None else int(position[1])
    remedy = next((remedy for start, remedy in _REMEDIES if reason.startswith(start)), "")
    if position is not None and not at_end:
        remedy = _foreign_character(text.split("\n")[line - 1], int(position[2])) or remedy
    return Problem(line, "", f"not valid TOML: {reason}" + (f": {remedy}" if remedy else ""))


def _foreign_character(line: str, column: int) -> str:
    """One that looks like a space, a quote or nothing: web pages and Japanese keyboards bring such."""
    found = line[column - 1 : column]
    if found.isascii():
        return ""
    name = unicodedata.name(found, f"U+{ord(found):04X}")
    return f"column {column} holds the character {name}; outside strings and comments write ASCII only"
