"""Writes an arbiter vote as another cluster with the same cluster name would.

The only command-line argument is the name of the hierarchy.
"""

import asyncio
import sys
from contextlib import closing

from agent.arbiters.contract import Record
from agent.arbiters.factory import open_arbiter
from agent.config.schema.arbiter import DynamoDbParameters
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Register


async def main() -> None:
    hierarchy, node = HierarchyId(sys.argv[1]), NodeId("app-1")
    table = DynamoDbParameters(table="kagemusha")
    with closing(open_arbiter(table, "garoon", region=None, dead_after_ms=15_000)) as arbiter:
        held = await arbiter.read(hierarchy)
        register = Register(hierarchy=hierarchy, term=99, owner=node)
        vote = Record(register=register, voted_for=node, term=99, nonce="theirs")
        await arbiter.write(hierarchy, vote, held and held[1])


if __name__ == "__main__":
    asyncio.run(main())
