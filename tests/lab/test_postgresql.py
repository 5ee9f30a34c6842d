"""Tests that run examples/postgresql/by-hand.md verbatim on two Debian instances, and then cut their
power.

The power cuts happen under load, and KAGE_KILLS sets their number. Their timing differs in every run, so
repeated runs cover more cases.
"""

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.lab import image
from tests.lab.batches import CUTS_PER_BATCH, batch_name, batches
from tests.lab.disk import some
from tests.lab.instances import Instances
from tests.lab.page import Step, steps
from tests.lab.postgresql_example import EXAMPLE, OTHER, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.rows import SETUP
from tests.machines.client import now_s
from tests.packaging import build_cache
from tests.support.logs import LOGS

KILLS = int(os.environ.get("KAGE_KILLS", "5"))
pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(1_800 + 300 * min(KILLS, CUTS_PER_BATCH)),
]  # The tests need a third of this timeout on an idle host.

PAGE = (EXAMPLE / "by-hand.md").read_text()
NEW, MOVE_IN = "3. A new database", "Or move in"
DISK_MB = 400  # xfs needs at least 300 MB.
# Turns Debian's default database into an existing production database that accepts remote clients.
EXISTING_DATABASE_SETUP = """
cd /etc/postgresql/15/main
echo "listen_addresses = '*'" >conf.d/clients.conf
echo 'host all all 10.0.0.0/16 scram-sha-256' >>pg_hba.conf
pg_ctlcluster 15 main restart
"""


def section(title: str) -> list[Step]:
    """Return the shell blocks in the README section with the given title."""
    found = steps(PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0])
    assert found, title
    return found


@pytest.fixture(scope="module", params=[NEW, MOVE_IN])
def way(request: pytest.FixtureRequest) -> str:
    """Provide the title of the README section that puts a database on the mirror: a new one or an existing
    one.
    """
    return request.param


@pytest.fixture(scope="module")
def shop(way: str, request: pytest.FixtureRequest) -> Iterator[PostgresqlExample]:
    """Provide two fresh instances without any setup. Each value of `way` gets a new pair."""
    with start_instances(request) as shop:
        yield shop


@pytest.fixture
def unshared_shop(request: pytest.FixtureRequest) -> Iterator[PostgresqlExample]:
    """Provide two fresh instances for a single test."""
    with start_instances(request) as shop:
        yield shop


@contextmanager
def start_instances(request: pytest.FixtureRequest) -> Iterator[PostgresqlExample]:
    """Run two instances that have the package file, and attach their logs to a failed test."""
    (package,) = build_cache.current().glob("*.deb")
    try:
        lab = Instances(DISK_MB, {f"/root/{package.name}": package})
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))
    with lab:
        shop = PostgresqlExample(lab)
        request.node.stash[LOGS] = shop.log_tails
        yield shop


def build_and_switch_over(shop: PostgresqlExample, way: str) -> None:
    """Follow the page until the database runs on db-02, and assert that no row is lost."""
    shop.run_steps(*section("1. Install"), *section("2. A place for the data"))
    if way == NEW:
        shop.run_steps(*section(NEW))
    else:
        shop.lab.guests["db-01"].shell(EXISTING_DATABASE_SETUP, WAIT_TIMEOUT_S)
        shop.query("db-01", SETUP)
        shop.query("db-01", "INSERT INTO kept VALUES (-1)")
        copy, end, promote = section(MOVE_IN)
        shop.run_steps(copy)
        shop.query("db-01", "INSERT INTO kept VALUES (-2)")
        (said,) = shop.run_steps(end)
        assert said.split()[-1] == "t", said
        shop.run_steps(promote)
    print(*shop.run_steps(*section("4. Protect it")))
    shop.wait_in_service("db-01")
    if way == NEW:
        shop.query("db-01", SETUP)
    else:
        assert shop.query("db-01", "SELECT number FROM kept").split() == ["-1", "-2"]
    rows = shop.start_rows()
    shop.wait_in_sync("db-01")
    print(*shop.run_steps(*section("5. Try it")))
    shop.wait_in_service("db-02")
    rows.wait_more(20, WAIT_TIMEOUT_S)
    rows.stop()
    assert shop.missing(rows, "db-02") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("batch", batches(KILLS), ids=batch_name)
def test_repeated_owner_power_cuts_lose_no_acknowledged_row(
    unshared_shop: PostgresqlExample, batch: range
) -> None:
    build_and_switch_over(unshared_shop, NEW)
    cut_power(unshared_shop, batch)


def test_readme_builds_database_cluster_that_switches_over(shop: PostgresqlExample, way: str) -> None:
    build_and_switch_over(shop, way)


def test_owner_power_cut_loses_no_acknowledged_row(shop: PostgresqlExample) -> None:
    cut_power(shop, range(1))


def cut_power(shop: PostgresqlExample, batch: range) -> None:
    """Cut the power of each successive owner, starting with db-02, and assert that no row is lost."""
    chance = random.Random(25 + batch.start)
    owner = "db-02"
    for kill in batch:
        shop.wait_in_sync(owner)
        # In the other runs, the owner may have only the arbiter's vote, for which the standby must wait
        # longer.
        if kill % 10 != 1:
            shop.wait_granted(owner)
        rows = shop.start_rows()
        rows.wait_more(chance.randrange(5, 200), WAIT_TIMEOUT_S)
        since, heir = now_s(), OTHER[owner]
        shop.lab.power_cut(owner, some(seed=kill))
        shop.wait_owner(heir)
        shop.lab.start(
            owner, timeout_s=WAIT_TIMEOUT_S
        )  # The database recovers on the new owner in the meantime.
        rows.wait_more(20, WAIT_TIMEOUT_S)
        rows.stop()
        assert shop.missing(rows, heir) == []
        count, outage_s = len(rows.acknowledged()), rows.longest_wait_s(since)
        print(f"kill {kill + 1}: {count} rows, outage {outage_s:.1f} s; {now_s() - since:.0f} s", flush=True)
        owner = heir
