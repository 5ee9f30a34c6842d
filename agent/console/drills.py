"""A drill that a browser asks for: `kage drill`, run here as an administrator would on a node.

Keeps: one at a time; it goes on when the browser has gone, and ends with the console.
"""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import msgspec

from agent.api.reports import AnswerReport, DrillReport, PlanWanted

KAGE = (sys.executable, *(["-I"] if sys.flags.isolated else []), "-m", "agent.cli.main")


class DrillRunner:
    """Of one console."""

    def __init__(self, agent: Path) -> None:
        self._agent = agent
        self._running: asyncio.Task[AnswerReport] | None = None

    async def make(self, wanted: PlanWanted, right: str, user: str) -> AnswerReport:
        """Return when it is over, and was measured."""
        if self._running is not None and not self._running.done():
            return AnswerReport(accepted=False, text="a drill is under way here already")
        self._running = asyncio.create_task(self._run(wanted, right, user), name="drill")
        return await asyncio.shield(self._running)

    async def _run(self, wanted: PlanWanted, right: str, user: str) -> AnswerReport:
        options = ("--yes", "--json", "--socket", str(self._agent))
        environment = {**os.environ, "SUDO_USER": user, "KAGE_RIGHT": right}
        program = await asyncio.create_subprocess_exec(
            *(*KAGE, "drill", wanted.event, *options, "--", wanted.name),
            stdout=PIPE,
            stderr=PIPE,
            env=environment,
        )
        try:
            report, complaint = await program.communicate()
        finally:
            if program.returncode is None:
                program.kill()
        if not report:
            return AnswerReport(accepted=False, text=complaint.decode(errors="replace").strip())
        drilled = msgspec.json.decode(report, type=DrillReport).hierarchies
        return AnswerReport(accepted=program.returncode == 0, text="; ".join(each.text for each in drilled))
