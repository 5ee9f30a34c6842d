"""Guests for the tests that need some; a machine that can't have any skips these, and says why."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import image, pair
from tests.lab.lab import QUICK, VmLab
from tests.lab.mirror_lab import MirrorLab
from tests.lab.replicated import Replicated
from tests.machines.settings import Settings
from tests.support.logs import LOGS, tails


@pytest.fixture(scope="session")
def built() -> None:
    """The lab can run here."""
    try:
        image.require()
    except image.NotBuilt as exc:
        pytest.skip(str(exc))


@pytest.fixture(scope="module")
def lab(built: None) -> Iterator[VmLab]:
    """Two guests that are up, the same for every test of a module: each leaves them so."""
    with VmLab() as lab:
        lab.start()
        yield lab


@pytest.fixture(scope="module")
def mirror(built: None, request: pytest.FixtureRequest) -> Iterator[MirrorLab]:
    """In service on db-01, whole on both, mounted."""
    with VmLab(pair.NODES, pair.DISK_MB, kind=QUICK) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        mirror = MirrorLab(lab)
        mirror.begin()
        yield mirror


@pytest.fixture
def calm(mirror: MirrorLab) -> Iterator[MirrorLab]:
    """The same, with both copies counted; and both networks work again afterwards."""
    mirror.wait_leg(pair.SOURCE, "in-sync")
    mirror.wait_asked(pair.SOURCE, pair.BOTH)
    yield mirror
    mirror.lab.mend()


@pytest.fixture(scope="module")
def settings() -> Settings:
    """What a module wants its `cluster` to have beside the usual."""
    return {}


@pytest.fixture(scope="module")
def cluster(built: None, settings: Settings, request: pytest.FixtureRequest) -> Iterator[Replicated]:
    """The reference cluster on a mirror: in service, both copies whole. Each test leaves it so."""
    with Replicated(settings, kind=QUICK) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.begin()
        yield cluster
