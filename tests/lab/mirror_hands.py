"""Test driver that runs the mirror kit in a guest without an agent: `python -m tests.lab.mirror_hands JSON`.

JSON is {"node": …, "parameters": {…}, "dead_after_ms": …, "nodes": {NAME: addresses}}. The driver serves
these requests (see `tests.lab.kit_rpc`):
- {"do": "restore"} and the kit's other actions, {"do": "details"}, and {"do": "control", "verb": …,
  "arguments": {…}} call the kit.
- {"do": "attend"} and {"do": "stand_by"} start the kit's background task for a source or a target, and {"do":
  "idle"} stops it.
- {"do": "voters", "open": false, "in_sync": […]} configures the fake voters, and returns the in-sync sets
  that the kit has requested from them.
- {"do": "reload", "nodes": {…}} replaces the kit with a new instance that has no background task yet.
"""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import json
import sys
import time
import traceback
from collections.abc import Collection
from pathlib import Path
from typing import Any

from agent.core.enums import Holds
from agent.process.runner import Runner
from recovery_kits.contract import Site, Tools
from recovery_kits.mirror import MirrorKit
from recovery_kits.mirror.parameters import MirrorParameters
from tests.lab.hands import serve

CLUSTER, TAG = "lab", "mirror-dir1"


class Voters:
    """A fake `Replicas` that agrees to every requested in-sync set, but only while the event `available` is
    set.
    """

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.open.set()
        self.listed: tuple[str, ...] = ()
        self.asked: list[list[str]] = []

    def in_sync(self) -> tuple[str, ...]:
        """Return the most recently agreed in-sync set."""
        return self.listed

    async def agree(self, nodes: Collection[str]) -> None:
        """Record the request for a new in-sync set, wait until the voters are available, and accept it."""
        self.asked.append(sorted(nodes))
        print(f"{time.monotonic():.2f} requested in-sync set {sorted(nodes)}", flush=True)
        await self.open.wait()
        self.listed = tuple(sorted(nodes))
        print(f"{time.monotonic():.2f} agreed on {sorted(nodes)}", flush=True)

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        """Log the state of the local disk that the kit reports."""
        print(f"{time.monotonic():.2f} this disk: {holds.value} {as_of_s or ''}", flush=True)


class Hands:
    """A mirror kit instance with fake voters, and the background task that the kit is currently running."""

    def __init__(
        self, node: str, parameters: dict[str, Any], dead_after_ms: int, nodes: dict[str, list[str]]
    ) -> None:
        self.voters = Voters()
        site = Site(
            cluster=CLUSTER,
            nodes={name: tuple(addresses) for name, addresses in nodes.items()},
            dead_after_ms=dead_after_ms,
            state_dir=Path("/mnt/disk/state"),
            runtime_dir=Path("/run/kagemusha"),
        )
        tools = Tools(
            tag=TAG,
            node=node,
            run=Runner(Path("/run/kagemusha/output")),
            aws=None,  # type: ignore[arg-type]
            replicas=self.voters,
            site=site,
            secrets=lambda purpose: (hashlib.sha256(purpose.encode()).digest(),),
            log=lambda line: print(f"{time.monotonic():.2f} {line}", flush=True),
        )
        self.kit = MirrorKit(MirrorParameters(**{**parameters, "disk": Path(parameters["disk"])}), tools)
        self._duty: asyncio.Task[None] | None = None
        self._broken = ""

    async def do(self, request: dict[str, Any]) -> Any:
        """Run the operation that a request from the test names, and return its result."""
        match request:
            case {"do": "attend" | "stand_by" | "idle" as duty}:
                return await self._change_duty(duty)
            case {"do": "restore" | "remove" | "force_remove" | "recover" | "withdraw" as action}:
                await self._change_duty("idle")
                return await getattr(self.kit, action)()
            case {"do": "quick_check"}:
                return dataclasses.asdict(await self.kit.quick_check()) | {"health": None}
            case {"do": "validate"}:
                return [dataclasses.asdict(finding) for finding in await self.kit.validate()]
            case {"do": "control", "verb": verb, "arguments": arguments}:
                return await self.kit.control(verb, arguments)
            case {"do": "details"}:
                return {**self.kit.details(), "broken": self._broken}
            case {"do": "reload", "nodes": nodes}:
                return await self._reload(nodes)
            case {"do": "voters"}:
                return self._set_voters(request)
        raise AssertionError(request)

    async def _reload(self, nodes: dict[str, list[str]]) -> None:
        await self._change_duty("idle")
        tools = self.kit.tools
        site = dataclasses.replace(
            tools.site, nodes={name: tuple(addresses) for name, addresses in nodes.items()}
        )
        self.kit = MirrorKit(self.kit.parameters, dataclasses.replace(tools, site=site))

    async def _change_duty(self, duty: str) -> None:
        if self._duty is not None:
            self._duty.cancel()
            await asyncio.wait({self._duty})
            self._duty = None
        if duty != "idle":
            work = self.kit.attend() if duty == "attend" else self.kit.stand_by()
            self._broken = ""
            self._duty = asyncio.create_task(work)
            self._duty.add_done_callback(self._ended)

    def _ended(self, duty: asyncio.Task[None]) -> None:
        if not duty.cancelled() and (error := duty.exception()) is not None:
            self._broken = "".join(traceback.format_exception(error))
            print("The kit's background task failed:", file=sys.stderr)
            sys.excepthook(type(error), error, error.__traceback__)

    def _set_voters(self, request: dict[str, Any]) -> dict[str, Any]:
        if "in_sync" in request:
            self.voters.listed = tuple(request["in_sync"])
        if request.get("open", self.voters.open.is_set()):
            self.voters.open.set()
        else:
            self.voters.open.clear()
        return {"asked": self.voters.asked, "in_sync": self.voters.listed}


if __name__ == "__main__":
    asyncio.run(serve(Hands(**json.loads(sys.argv[1])).do))
