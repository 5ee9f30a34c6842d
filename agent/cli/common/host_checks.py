"""What this node would stumble over: each part is looked at, side by side and bounded in time.

Nothing is changed, but for a record of its own in which the arbiter is tried.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from agent.api.reports import FindingView
from agent.arbiters.cluster_identity import mark_of, namesake
from agent.arbiters.contract import Arbiter, ArbiterRefused, ArbiterUnanswered
from agent.arbiters.factory import open_arbiter
from agent.aws import AwsSession
from agent.comm import keys
from agent.comm.sockets import is_local
from agent.config.model import Config
from agent.config.toml.host_port import HostPort
from agent.console.ports import CONSOLE_USER, HOST, port_of
from agent.core.ids import NodeId, Tag
from agent.executor.factory import KitFactory
from agent.executor.preflight import below, doubles
from agent.fencing import watchdog
from agent.fencing.factory import open_fence
from agent.i18n import in_english
from agent.notify import validation as notices
from agent.runtime.external import PROBE_LIMIT_S, reaches
from recovery_kits.contract import EVERY_PART, Finding, Kit, KitError, Unanswered
from recovery_kits.linux.sockets import strangers

WITHIN_S = 20.0  # each part

Look = tuple[str, Callable[[], Awaitable[list[Finding]]]]  # whose findings they are, and how they are found


async def look(config: Config, node: NodeId) -> tuple[list[FindingView], list[str]]:
    """Everything that would go wrong on `node`, which is this machine; then what is only worth knowing."""
    found, notes = list(_start(config, node)), list[str]()
    with ExitStack() as stack:
        looks = [
            *_kits(config, node, stack),
            *_arbiter(config, stack),
            *_fences(config, node, stack),
            *_watchdog(config),
            *_outside(config),
            *_notices(config),
        ]
        for (tag, _), findings in zip(looks, await asyncio.gather(*map(_bounded, looks)), strict=True):
            found += [_shown(tag, each) for each in findings if not each.note]
            notes += [f"{tag}: {each.problem}: {each.remedy}" for each in findings if each.note]
    return found, notes


async def _bounded(look: Look) -> list[Finding]:
    _, find = look
    try:
        async with asyncio.timeout(WITHIN_S):
            return await find()
    except KitError as exc:
        certain = not isinstance(exc, Unanswered)
        return [Finding(exc.reason, "fix that, then check again", certain=certain)]
    except TimeoutError:
        problem = f"could not be checked within {WITHIN_S:g} s"
        return [Finding(problem, "find out what hangs, then check again", certain=False)]


def _shown(tag: str, finding: Finding) -> FindingView:
    return FindingView(tag=tag, problem=finding.problem, remedy=finding.remedy, certain=finding.certain)


def _start(config: Config, node: NodeId) -> Iterator[FindingView]:
    """What would keep the agent itself from starting, or from being heard, here."""
    try:
        keys.load(config.key_file)
    except keys.KeyFileError as exc:
        # Never `kage keygen` alone: a cluster that runs would get a node with a key that no other has.
        remedy = "all nodes need the same file, owned by root, mode 0400; run this check as root"
        yield FindingView(tag="cluster.key_file", problem=str(exc), remedy=remedy)
    for path in config.paths:
        address = path.addresses[node]
        if not is_local(address):
            yield FindingView(
                tag=f"comm_path.{path.name}.{node}",
                problem=f"this machine doesn't have the address {address}",
                remedy=f"correct the address, or add it to a device; is this machine {node}?",
            )
        for each in strangers(str(address), path.port):
            yield FindingView(
                tag=f"comm_path.{path.name}.{node}",
                problem=f"{address} port {path.port} belongs to {each}, so no agent can start here",
                remedy="end that program; a cluster.port below 1024 can be taken by root alone",
            )
    yield from _console(config, node)


def _console(config: Config, node: NodeId) -> Iterator[FindingView]:
    """Whoever has its port is given what people sign in with."""
    port = port_of(config.cluster.nodes, node)
    if config.console is not None:
        port = config.console.table.port
    for each in strangers(HOST, port, (CONSOLE_USER,)):
        yield FindingView(
            tag="console",
            problem=f"port {port}, where people sign in, belongs to {each}",
            remedy="end that program, then: systemctl restart kagemusha-console",
        )


def _kits(config: Config, node: NodeId, stack: ExitStack) -> list[Look]:
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="kage-check-"))
    box = stack.enter_context(closing(KitFactory(node, config, Path(directory))))
    made = box.make(config)

    async def find_doubles() -> list[Finding]:
        return [replace(each, problem=f"{tag}: {each.problem}") for tag, each in await doubles(made, made)]

    looks = [(tag, partial(_of_kit, config, made, tag)) for tag in made]
    return [*looks, ("resources", find_doubles)]


async def _of_kit(config: Config, kits: Mapping[Tag, Kit[Any]], tag: Tag) -> list[Finding]:
    """What comes with a resource below it may be missing yet: a disk that a mirror makes, say."""
    comes = {
        part: each
        for each in below(config.cluster, tag)
        if kits[each].brings != EVERY_PART
        for part in kits[each].brings
    }
    found = await kits[tag].validate()
    return [
        replace(each, note=True, remedy=f"{comes[each.of]} brings it") if each.of in comes else each
        for each in found
    ]


def _arbiter(config: Config, stack: ExitStack) -> list[Look]:
    if config.arbiter is None:
        return []
    arbiter = open_arbiter(
        config.arbiter,
        config.cluster.name,
        region=config.aws.region,
        dead_after_ms=config.cluster.heartbeat.dead_after_ms,
    )
    stack.callback(arbiter.close)

    async def find() -> list[Finding]:
        return await arbiter.validate() or await _namesake(config, arbiter)

    return [("arbiter", find)]


async def _namesake(config: Config, arbiter: Arbiter) -> list[Finding]:
    try:
        mine = mark_of(config, keys.load(config.key_file).ids)
        marks, _ = await arbiter.marks()
    except (keys.KeyFileError, ArbiterUnanswered, ArbiterRefused):
        return []  # the first is a finding by itself; the others answered a moment ago
    found = namesake(config.cluster.name, mine, marks)
    if found is None:
        return []
    return [Finding(in_english(found.problem), in_english(found.remedy), certain=found.runs)]


def _fences(config: Config, node: NodeId, stack: ExitStack) -> list[Look]:
    if not config.fencing_levels:
        return []
    aws = config.aws
    session = AwsSession(
        aws.region, connect_timeout_ms=aws.connect_timeout_ms, read_timeout_ms=aws.read_timeout_ms
    )
    stack.callback(session.close)
    return [
        (f"fencing {level.name}", open_fence(level, node, session.ec2).findings)
        for level in config.fencing_levels
    ]


def _watchdog(config: Config) -> list[Look]:
    setup, cluster = config.watchdog, config.cluster
    if setup is None:
        return []

    async def find() -> list[Finding]:
        return watchdog.findings(setup, cluster)

    return [("watchdog", find)]


def _outside(config: Config) -> list[Look]:
    async def find() -> list[Finding]:
        answers = await asyncio.gather(*map(reaches, config.isolation_check))
        return [
            _unreached(each) for each, yes in zip(config.isolation_check, answers, strict=True) if not yes
        ]

    return [("isolation_check", find)]


def _notices(config: Config) -> list[Look]:
    return [(f"notify {setup.name}", partial(notices.findings, setup)) for setup in config.notify]


def _unreached(target: HostPort) -> Finding:
    return Finding(
        f"can't connect to {target} within {PROBE_LIMIT_S:g} s",
        "correct the address, or allow the connection: a node that reaches fewer than half takes nothing "
        "over",
    )
