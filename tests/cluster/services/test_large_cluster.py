"""Tests a large cluster of two database nodes, two load balancers and 12 workers, each on its own host."""

import pytest

from tests.machines.client import now_s
from tests.machines.large_cluster import ADDRESS, CLIENT, LargeCluster
from tests.machines.machine import wait_until
from tests.machines.plain import START_TIMEOUT_S
from tests.machines.visitors import LoadGenerator, summary

pytestmark = [pytest.mark.long, pytest.mark.cluster]


def test_rolling_update_of_twelve_workers_causes_no_failed_request() -> None:
    with LargeCluster(12, spare=1) as crowd:
        crowd.start()
        api, visitors = crowd.api("db-02"), LoadGenerator(crowd.vpc, (ADDRESS, 80), CLIENT, 50.0)

        def wait_answering(count: int) -> None:
            since_s = now_s()
            wait_until(
                lambda: (
                    len({each.responder for each in visitors.results(since_s) if each.status == 200}) >= count
                ),
                START_TIMEOUT_S,
                f"{count} instances answer",
                interval_s=1,
            )

        def is_over() -> bool:
            (pool,) = api.run_pools()
            assert not pool.halted, pool.rolling
            return not pool.rolling

        wait_answering(11)
        begun_s = now_s()
        answer = api.order_pool("shop", "roll", program="/bin/touch /mnt/disk/upgraded", settle_s=0.1)
        assert answer.accepted, answer.text
        wait_until(is_over, START_TIMEOUT_S, "the change has gone through", interval_s=1)
        wait_answering(11)
        found = visitors.results(begun_s)
        print(summary(found))
        assert {each.status for each in found} == {200}, summary(found)
        assert all((crowd.directory / each / "upgraded").exists() for each in crowd.workers)
