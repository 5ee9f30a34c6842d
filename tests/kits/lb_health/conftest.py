from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.process.runner import Runner
from recovery_kits.contract import Site, Tools
from recovery_kits.lb_health import LbHealthKit, LbHealthParameters
from recovery_kits.lb_health.processes import kill
from recovery_kits.testing import NoAws
from tests.support.ports import free_port

MakeKit = Callable[..., LbHealthKit]


@pytest.fixture
def port() -> int:
    """Return a free TCP port."""
    return free_port()


@pytest.fixture
def make_kit(tmp_path: Path, port: int, real_run: Runner) -> Iterator[MakeKit]:
    """Yield a factory for kits of one resource, as successive agents create them. Stop the responder
    afterwards.
    """
    tools = Tools(
        tag="lb",
        node="db-01",
        run=real_run,
        aws=NoAws(),  # type: ignore[arg-type]
        site=Site(runtime_dir=tmp_path),
    )

    def make(**changes: Any) -> LbHealthKit:
        wanted: dict[str, Any] = {"port": port, "path": "/health"} | changes
        return LbHealthKit(LbHealthParameters(**wanted), tools)

    yield make
    kill(str(tmp_path / "lb-health" / "lb"), 5.0)
