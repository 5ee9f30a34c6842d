import os
from collections.abc import Iterator

import pytest

from tests.simulated import final_checks, world


@pytest.fixture(autouse=True)
def every_world_keeps_the_rules_to_its_end(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run the final invariant checks, after the test, on every simulated cluster that the test created.

    Set KAGE_REPLAY=all to evaluate even the idle steps without caches, which takes about twice as long.
    """
    monkeypatch.setattr(final_checks, "REBUILD_IDLE_STEPS", os.environ.get("KAGE_REPLAY") == "all")
    worlds: list[world.World] = []
    original_init = world.World.__init__

    def recording_init(self: world.World, *args: object, **settings: object) -> None:
        original_init(self, *args, **settings)  # type: ignore[arg-type]
        worlds.append(self)

    monkeypatch.setattr(world.World, "__init__", recording_init)
    yield
    for created in worlds:
        created.verify()
