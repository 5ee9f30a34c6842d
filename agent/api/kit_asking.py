"""Asks what a kit tells of its resource (`Kit.details`), on whichever node.

Keeps: every question is answered within `ASK_WITHIN_S`, by the kit or by why it isn't.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from agent.api.commands import CoreCommands
from agent.api.reports import AnswerReport
from agent.core.command_routing import DETAILS
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit

ASK_WITHIN_S = 6.0  # above the limit for another node's answer, below that for an answer of the API
MOST_AT_ONCE = 8  # questions to one node; its agent takes 16


class KitAsking:
    """The questions that one request leads to, side by side."""

    def __init__(self, core: CoreCommands) -> None:
        self._core = core
        self._gates = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(MOST_AT_ONCE))

    async def details(self, hierarchy: str, tag: str, node: str) -> AnswerReport:
        """Accepted: the kit's own JSON."""
        command = AskKit(hierarchy=HierarchyId(hierarchy), tag=Tag(tag), node=NodeId(node), verb=DETAILS)
        try:
            async with asyncio.timeout(ASK_WITHIN_S), self._gates[node]:
                return await self._core.command(command)
        except TimeoutError:
            return AnswerReport(accepted=False, text=f"no answer within {ASK_WITHIN_S:g} s")
