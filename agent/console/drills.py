"""Runs a failover drill requested in the web console, by starting `kage drill` as a subprocess.

Invariants:
- Each console runs at most one drill at a time.
- The subprocess keeps running if the browser disconnects, and is killed when the console stops.
"""

import asyncio
import os
from asyncio.subprocess import PIPE
from pathlib import Path

from agent.api.reports import AnswerReport, DrillReport, PlanWanted
from agent.decoding import decode_json
from agent.system.processes.programs import KAGE_COMMAND


class DrillRunner:
    """Runs the `kage drill` subprocesses of one web console, one at a time."""

    def __init__(self, socket_path: Path) -> None:
        self._socket_path = socket_path
        self._running: asyncio.Task[AnswerReport] | None = None

    async def run(self, request: PlanWanted, admin_token: str, user: str) -> AnswerReport:
        """Run a drill on behalf of `user`, and return its result when it has finished.

        `admin_token` proves to the agent that an administrator requested the drill. The request is refused if
        another drill is still running.
        """
        if self._running is not None and not self._running.done():
            return AnswerReport(
                accepted=False, text="cannot start the drill: this console is already running another drill"
            )
        self._running = asyncio.create_task(self._run_subprocess(request, admin_token, user), name="drill")
        return await asyncio.shield(self._running)

    async def _run_subprocess(self, request: PlanWanted, admin_token: str, user: str) -> AnswerReport:
        options = ("--yes", "--json", "--socket", str(self._socket_path))
        environment = {**os.environ, "SUDO_USER": user, "KAGE_RIGHT": admin_token}
        process = await asyncio.create_subprocess_exec(
            *(*KAGE_COMMAND, "drill", request.event, *options, "--", request.name),
            stdout=PIPE,
            stderr=PIPE,
            env=environment,
        )
        try:
            report, stderr = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        if not report:
            return AnswerReport(accepted=False, text=stderr.decode(errors="replace").strip())
        hierarchies = decode_json(report, type=DrillReport).hierarchies
        return AnswerReport(
            accepted=process.returncode == 0, text="; ".join(hierarchy.text for hierarchy in hierarchies)
        )
