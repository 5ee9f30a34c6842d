"""What this host has against resources that a new configuration brings: their scripts, devices and units.

Keeps: nothing is changed; what nobody can tell in time is no objection.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from agent.core.ids import Tag
from agent.core.model import Cluster, Thing
from recovery_kits.contract import Finding, Kit, KitError, Part

LOOK_LIMIT_S = 5.0  # each resource; an operator waits for the answer

_log = logging.getLogger(__name__)


async def objections(
    cluster: Cluster, kits: Mapping[Tag, Kit[Any]], tags: Collection[Tag], active: Collection[Tag]
) -> list[str]:
    """What speaks against these, in words; `active` is what runs here."""
    found = [*await findings(cluster, kits, tags, active), *await doubles(kits, tags)]
    return [f"{tag}: {each.problem} ({each.remedy})" for tag, each in found]


async def findings(
    cluster: Cluster, kits: Mapping[Tag, Kit[Any]], tags: Collection[Tag], active: Collection[Tag]
) -> list[tuple[Tag, Finding]]:
    """What certainly would make an action of these fail, with what fixes it."""
    known = [tag for tag in tags if tag in kits]
    found = await asyncio.gather(*(_validate(tag, kits[tag]) for tag in known))
    return [
        (tag, each)
        for tag, its in zip(known, found, strict=True)
        for each in its
        if absent(cluster, kits, tag, active).isdisjoint([each.of] if each.of else kits[tag].looks_at)
    ]


async def doubles(kits: Mapping[Tag, Kit[Any]], tags: Collection[Tag]) -> list[tuple[Tag, Finding]]:
    """Which of these are another resource's, under a name that only this host sees through."""
    known = dict(zip(kits, await asyncio.gather(*map(_things, kits, kits.values())), strict=True))
    holders, found = dict[Thing, Tag](), list[tuple[Tag, Finding]]()
    for tag in sorted(kits, key=lambda each: each in tags):  # those that are there already come first
        for thing in known[tag]:
            holder = holders.setdefault(thing, tag)
            if holder != tag and tag in tags:
                problem = f"{holder} uses {thing.name} too, under another name"
                found.append((tag, Finding(problem, "correct or delete one of the two")))
    return found


def absent(cluster: Cluster, kits: Mapping[Tag, Kit[Any]], tag: Tag, active: Collection[Tag]) -> set[Part]:
    """What may be missing only since it comes with something that runs elsewhere: scripts on a filesystem."""
    return {part for each in below(cluster, tag) if each not in active for part in kits[each].brings}


def below(cluster: Cluster, tag: Tag) -> set[Tag]:
    """All resources that this one rests on."""
    spec = next(each for each in cluster.hierarchies if any(one.tag == tag for one in each.resources))
    rests_on = {each.tag: each.depends_on for each in spec.resources}
    found, todo = set[Tag](), [tag]
    while todo:
        new = set(rests_on[todo.pop()]) - found
        found |= new
        todo += new
    return found


async def _things(tag: Tag, kit: Kit[Any]) -> Sequence[Thing]:
    if type(kit).touches_here is Kit.touches_here:
        return ()  # its names are the same everywhere: agent.config.resolve.conflicts has compared them
    try:
        async with asyncio.timeout(LOOK_LIMIT_S):
            return await kit.touches_here()
    except (KitError, TimeoutError):
        return ()
    except Exception as error:  # noqa: BLE001 (somebody else's code runs here: anything may come out)
        _log.warning("%s couldn't be checked: %s: %s", tag, type(error).__name__, error)
        return ()


async def _validate(tag: Tag, kit: Kit[Any]) -> list[Finding]:
    try:
        async with asyncio.timeout(LOOK_LIMIT_S):
            findings = await kit.validate()
    except (KitError, TimeoutError) as error:
        _log.info("%s couldn't be checked: %s", tag, str(error) or "it took too long")
        return []
    except Exception as error:  # noqa: BLE001 (somebody else's code runs here: anything may come out)
        _log.warning("%s couldn't be checked: %s: %s", tag, type(error).__name__, error)
        return []
    return [each for each in findings if each.certain and not each.note]
