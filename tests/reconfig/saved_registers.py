"""A helper that writes ownership registers to the state database, as a previous run of the agent would."""

import asyncio
from pathlib import Path

from agent.core.effects import DurableState
from agent.core.messages import Register
from agent.storage.state import Store

VERSION = "0.1.0"


def save_registers(state: Path, *registers: Register) -> None:
    """Save `registers` to the state database in the directory `state`."""

    async def save() -> None:
        store = Store(state / "state.db", VERSION)
        await store.load()
        await store.save(DurableState(registers=registers), "a boot")
        await store.close()

    state.mkdir(exist_ok=True)
    asyncio.run(save())
