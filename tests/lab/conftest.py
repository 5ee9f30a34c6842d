"""Fixtures that provide virtual machines. They skip the test, with the reason, if the host cannot run
guests.
"""

from collections.abc import Iterator

import pytest

from tests.lab import image, pair
from tests.lab.guest import Guest
from tests.lab.lab import DEFAULT_GUEST, VmLab
from tests.lab.leg_images import fill_with_garbage
from tests.lab.mirror_lab import MirrorLab
from tests.lab.mirrored_cluster import MirroredCluster
from tests.machines.settings import Settings
from tests.support.logs import LOGS, tails


@pytest.fixture(scope="session")
def built() -> None:
    """Skip the test unless the host can run guests and the lab's images are built."""
    try:
        image.require()
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))


@pytest.fixture(scope="module")
def lab(built: None) -> Iterator[VmLab]:
    """Provide two running guests that all tests of a module share. Each test must leave them running."""
    with VmLab() as lab:
        lab.start()
        yield lab


@pytest.fixture(scope="module")
def mirror(built: None, guest_kind: type[Guest], request: pytest.FixtureRequest) -> Iterator[MirrorLab]:
    """Provide a two-node mirror that is in service and mounted on db-01, with both replicas in sync."""
    with VmLab(pair.NODES, pair.DISK_MB, kind=guest_kind) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        for node in pair.NODES:
            fill_with_garbage(lab.disk(node))
        mirror = MirrorLab(lab)
        mirror.set_up()
        yield mirror


@pytest.fixture
def calm(mirror: MirrorLab) -> Iterator[MirrorLab]:
    """Provide `mirror` once both replicas are in the in-sync set, and heal the network after the test."""
    mirror.wait_leg(pair.SOURCE, "in-sync")
    mirror.wait_requested_set(pair.SOURCE, pair.BOTH)
    yield mirror
    mirror.lab.heal()


@pytest.fixture(scope="module")
def settings() -> Settings:
    """Provide extra settings for the `cluster` fixture. A test module overrides this fixture to add some."""
    return {}


@pytest.fixture(scope="module")
def guest_kind() -> type[Guest]:
    """Provide the kind of guest for `mirror` and `cluster`. A test module may override this fixture."""
    return DEFAULT_GUEST


@pytest.fixture(scope="module")
def cluster(
    built: None, settings: Settings, guest_kind: type[Guest], request: pytest.FixtureRequest
) -> Iterator[MirroredCluster]:
    """Provide the reference cluster in service on a mirror with both replicas in sync.

    All tests of a module share the cluster, so each must leave it in that state.
    """
    with MirroredCluster(settings, kind=guest_kind) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.set_up()
        yield cluster
