"""Test driver for a chain of resources in a guest without an agent: `python -m tests.lab.kit_hands JSON`.

JSON is {"node": …, "cluster": …, "resources": [[tag, {"kit": …, other TOML keys}], …]}, with dependencies
first. The driver serves these requests (see `tests.lab.kit_rpc`):
- {"do": "restore"} restores all resources bottom-up, and {"do": "remove"} removes them top-down.
- {"do": "quick_check"} maps each tag to its failure, or to "" if the resource is healthy.
- {"do": "validate"} maps each tag to its list of problems.
- {"do": "recover", "tag": …} recovers one resource, and "force_remove" stops one by force.
"""

import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any

from agent.config.toml.reader import read
from agent.config.toml.values import Problems
from agent.process.runner import Runner
from recovery_kits.contract import Kit, Site, Tools
from recovery_kits.registry import kits
from tests.lab.kit_rpc import serve


class ChainDriver:
    """The kit instances of a chain of resources, by tag, with dependencies first."""

    def __init__(self, node: str, cluster: str, resources: list[tuple[str, dict[str, Any]]]) -> None:
        run = Runner(Path("/run/kagemusha/output"))
        self._kits: dict[str, Kit[Any]] = {}
        for tag, table in resources:
            kind = kits()[table.pop("kit")]
            problems = Problems({})
            parameters = read(kind.Parameters, table, (tag,), problems)
            assert parameters is not None, problems.sorted()
            tools = Tools(
                tag=tag,
                node=node,
                run=run,
                aws=None,  # type: ignore[arg-type]
                site=Site(cluster=cluster),
                log=lambda line, tag=tag: print(f"{time.monotonic():.2f} {tag}: {line}", flush=True),  # type: ignore[misc]
            )
            self._kits[tag] = kind(parameters, tools)

    async def handle(self, request: dict[str, Any]) -> Any:
        """Run the kit action that a request from the test names, and return its result."""
        match request:
            case {"do": "restore"}:
                for kit in self._kits.values():
                    await kit.restore()
            case {"do": "remove"}:
                for kit in reversed(self._kits.values()):
                    await kit.remove()
            case {"do": "recover" | "force_remove" as action, "tag": tag}:
                await getattr(self._kits[tag], action)()
            case {"do": "quick_check"}:
                return {tag: (await kit.quick_check()).why for tag, kit in self._kits.items()}
            case {"do": "validate"}:
                return {
                    tag: [finding.problem for finding in await kit.validate()]
                    for tag, kit in self._kits.items()
                }
            case _:
                raise AssertionError(request)
        return None


if __name__ == "__main__":
    asyncio.run(serve(ChainDriver(**json.loads(sys.argv[1])).handle))
