"""A running cluster for each test; one that a test left as it was serves the next."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from agent.api.errors import ApiError
from tests.cluster.cluster import Cluster
from tests.machines.settings import Settings
from tests.support.logs import LOGS


class Kept:
    """At most one lab, with the settings that its cluster was made with."""

    def __init__(self) -> None:
        self._cluster: Cluster | None = None
        self._settings: Settings | None = None  # None: a test has made its own of it

    def take(self, settings: Settings) -> Cluster:
        """The running one if it is as new and as wanted, else a new one, in service on db-01."""
        cluster = self._cluster
        if cluster is None or self._settings != settings or not _is_as_new(cluster):
            cluster = self.make(settings)
            cluster.start()
            cluster.begin_on("db-01")
            self._settings = settings
        cluster.wait_settled("db-01")
        return cluster

    def make(self, settings: Settings) -> Cluster:
        """A new one in which no machine is on yet. No other test gets it: its file may be changed."""
        self._settings = None
        if self._cluster is None:
            self._cluster = Cluster(settings).__enter__()
        else:
            self._cluster.renew(settings)
        return self._cluster

    def log_tails(self) -> str:
        """The logs of the one kept."""
        return self._cluster.log_tails() if self._cluster is not None else ""

    def close(self) -> None:
        """End it."""
        if self._cluster is not None:
            self._cluster.close()
            self._cluster = None


def _is_as_new(cluster: Cluster) -> bool:
    try:
        return cluster.as_new
    except ApiError:
        return False


@pytest.fixture(scope="package")  # what comes after has the machine for itself
def kept() -> Iterator[Kept]:
    clusters = Kept()
    yield clusters
    clusters.close()


@pytest.fixture
def cluster(kept: Kept, request: pytest.FixtureRequest) -> Cluster:
    """Both nodes up, everything in service on db-01, with what @pytest.mark.parametrize("cluster", …) set."""
    request.node.stash[LOGS] = kept.log_tails
    return kept.take(getattr(request, "param", {}))


@pytest.fixture
def dark(kept: Kept, request: pytest.FixtureRequest) -> Cluster:
    """A cluster in which no machine is on yet."""
    request.node.stash[LOGS] = kept.log_tails
    return kept.make(getattr(request, "param", {}))
