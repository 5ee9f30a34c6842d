"""Fixtures that provide a cluster to each test. A cluster that a test left unchanged is reused."""

from collections.abc import Iterator

import pytest

from agent.api.errors import ApiError
from tests.cluster.cluster import Cluster
from tests.machines.settings import Settings
from tests.support.logs import LOGS


class ClusterCache:
    """Caches one lab between tests, together with the settings that its cluster was created with."""

    def __init__(self) -> None:
        self._cluster: Cluster | None = None
        self._settings: Settings | None = None  # None if the cluster must not be reused.

    def get_running(self, settings: Settings) -> Cluster:
        """Return a running cluster with `settings` that is in service on db-01, reusing the last if
        possible.
        """
        cluster = self._cluster
        if cluster is None or self._settings != settings or not _is_reusable(cluster):
            cluster = self.create_stopped(settings)
            cluster.start()
            cluster.begin_on("db-01")
            self._settings = settings
        cluster.wait_settled("db-01")
        return cluster

    def create_stopped(self, settings: Settings) -> Cluster:
        """Return a fresh cluster whose nodes are all powered off.

        The cluster is not reused, so the test may change its configuration file.
        """
        self._settings = None
        if self._cluster is None:
            self._cluster = Cluster(settings).__enter__()
        else:
            self._cluster.reset(settings)
        return self._cluster

    def log_tails(self) -> str:
        """Return the last lines of the cached cluster's logs, or "" if there is no cluster."""
        return self._cluster.log_tails() if self._cluster is not None else ""

    def close(self) -> None:
        """Shut down the cached cluster."""
        if self._cluster is not None:
            self._cluster.close()
            self._cluster = None


def _is_reusable(cluster: Cluster) -> bool:
    try:
        return cluster.is_reusable
    except ApiError:
        return False


@pytest.fixture(scope="package")  # Shut down after this package, to free the host for later tests.
def kept() -> Iterator[ClusterCache]:
    clusters = ClusterCache()
    yield clusters
    clusters.close()


@pytest.fixture
def cluster(kept: ClusterCache, request: pytest.FixtureRequest) -> Cluster:
    """Provide a running two-node cluster that is in service on db-01.

    Parametrize this fixture indirectly to override settings.
    """
    request.node.stash[LOGS] = kept.log_tails
    return kept.get_running(getattr(request, "param", {}))


@pytest.fixture
def dark(kept: ClusterCache, request: pytest.FixtureRequest) -> Cluster:
    """Provide a cluster whose nodes are all still powered off."""
    request.node.stash[LOGS] = kept.log_tails
    return kept.create_stopped(getattr(request, "param", {}))
