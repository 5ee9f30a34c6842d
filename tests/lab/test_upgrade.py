"""Follows docs/how-to/upgrade.md from the last release and back, while clients write to the cluster.

The tests build on each other. With `-s`, each step prints its lost writes, failed requests and longest stall.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from agent.cli.operate.snapshot_retention import TESTED
from packages.wheel import wheel_version
from tests.lab import image
from tests.lab.packaged_cluster import CONFIG_FILE, HAPROXY, Disruption, PackagedCluster
from tests.machines.machine import PROJECT
from tests.packaging import build_cache
from tests.released.checkout import PREVIOUS_RELEASE, ReleaseNotFoundError
from tests.support.capabilities import installed, needs, program
from tests.support.logs import LOGS

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(3_600),
    needs(installed(HAPROXY), program("psql")),
]

MANUAL = (PROJECT / "docs/how-to/upgrade.md").read_text() + (PROJECT / "CHANGELOG.md").read_text()
# These values change if an application restarts, or if a leg is detached and added again.
IDENTITIES = """
systemctl show --property MainPID app postgresql@15-main
stat --format '%i %n' /sys/block/md*/md/dev-*
"""
NEW_KEY = "defaults"
OLD_SETTING = f'{NEW_KEY} = "0.6"'
NEW_SETTING = f'{NEW_KEY} = "0.7"'  # The last release cannot read this value.
# Like a DHCP client, this unit takes the network down before systemd kills the disk server.
STOP_NETWORK_AT_SHUTDOWN = """
systemd-run --unit link --remain-after-exit --property Before=network.target \
    --property Before=kagemusha.service --property 'ExecStop=/bin/ip link set eth0 down' true
"""


@pytest.fixture(scope="module")
def old() -> Path:
    """Provide the Debian package of the last release."""
    try:
        return next(build_cache.released(PREVIOUS_RELEASE).glob("*.deb"))
    except ReleaseNotFoundError as exc:
        pytest.skip(str(exc))


@pytest.fixture(scope="module")
def new() -> Path:
    """Provide the Debian package of this source tree."""
    return next(build_cache.current().glob("*.deb"))


@pytest.fixture(scope="module")
def shop(old: Path, new: Path, request: pytest.FixtureRequest) -> Iterator[PackagedCluster]:
    """Provide a cluster that the last release has set up."""
    try:
        shop = PackagedCluster(old, new)
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))
    with shop:
        request.node.stash[LOGS] = shop.log_tails
        shop.set_up(old)
        yield shop


def documented(command: str) -> str:
    """Return a command after asserting that the guide or the changelog contains it."""
    assert command in MANUAL
    return command


@contextmanager
def undisturbed(shop: PackagedCluster, title: str) -> Iterator[None]:
    """Assert that the block fails no request, restarts no application and detaches no leg."""
    before = shop.run(shop.owner, IDENTITIES)
    with shop.under_load(title) as disruption:
        yield
    assert disruption == Disruption()
    assert shop.run(shop.owner, IDENTITIES) == before


def plan(shop: PackagedCluster, node: str, package: Path) -> str:
    """Return the plan that a node's installed command prints for a package."""
    return shop.run(node, documented("kage upgrade --plan FILE").replace("FILE", package.name))


def require_ready(shop: PackagedCluster, node: str) -> None:
    """Assert that `kage ready` passes. It gets three attempts, because a check can time out in a guest."""
    shop.run(node, " || ".join([documented("kage ready")] * 3))


def install(shop: PackagedCluster, command: str, package: Path) -> None:
    """Install a package on the standby and then on the owner, and assert that no configuration changes."""
    version = wheel_version(next(package.parent.glob("*.whl")))
    before = shop.guests[shop.owner].read(CONFIG_FILE)
    for node in (shop.standby, shop.owner):
        shop.run(node, documented(command).replace("FILE", package.name) + " --yes")
        shop.wait_protected()
        shop.run(node, documented("kage status"))
        shop.run(node, documented("kage mirror status"))
        assert {view.name: view.version for view in shop.api(node).status().nodes}[node] == version
        remaining = plan(shop, node, package)
        assert remaining.count("apt install") == (node == shop.standby)
        assert "Resolve before" not in remaining
        require_ready(shop, node)
    assert [guest.read(CONFIG_FILE) for guest in shop.guests.values()] == [before, before]


def switch_over(shop: PackagedCluster, title: str) -> None:
    """Switch over under load, and assert that the clients have noticed it and have lost no write."""
    with shop.under_load(f"switchover {title}") as disruption:
        shop.switch_over()
    assert disruption.lost_connections > 0


def require_backups(shop: PackagedCluster, count: int) -> None:
    """Assert that the installed release lists all backups as complete, and misses none."""
    listing = shop.run(shop.owner, "kage mirror backups")
    assert len(shop.images) == count
    for backup in shop.images:
        assert re.search(rf"{backup}.*\bcomplete\b|\bcomplete\b.*{backup}", listing)
    for node in shop.guests:
        assert "backup-missing" not in {found.kind for found in shop.api(node).status().conditions}


def test_upgrade_needs_no_action_and_disturbs_no_client(shop: PackagedCluster, new: Path) -> None:
    unpack = documented("dpkg-deb --extract FILE new")
    show = documented("new/opt/kagemusha/bin/python -I new/opt/kagemusha/bin/kage upgrade --plan FILE")
    with undisturbed(shop, "upgrade"):
        steps = shop.run(shop.standby, f"{unpack}\n{show}".replace("FILE", new.name))
        assert re.findall(r"^# (db-\d+),", steps, re.MULTILINE) == [shop.standby, shop.owner]
        assert steps.count(f"apt install ./{new.name}\n") == 2
        assert "before" not in steps.lower()
        install(shop, "apt install ./FILE", new)


def test_upgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the upgrade")


def test_upgraded_nodes_test_the_old_backup_and_take_a_new_one(shop: PackagedCluster) -> None:
    (old_backup,) = shop.images
    with undisturbed(shop, "backups after the upgrade"):
        shop.run_with_volumes(shop.standby, "kage mirror restore shop --test")
        shop.query("CREATE TABLE backed_up AS SELECT 42 AS answer")
        shop.run_with_volumes(shop.owner, "kage mirror snapshot --hierarchy shop")
    assert shop.snapshot_tags(old_backup)[TESTED].endswith(" passed")
    require_backups(shop, 2)


def test_reboot_of_standby_disturbs_no_client(shop: PackagedCluster) -> None:
    shop.run(shop.standby, STOP_NETWORK_AT_SHUTDOWN)
    with shop.under_load("shutdown of the standby") as during_shutdown:
        shop.shut_down_standby()
    with shop.under_load("return of the standby") as during_return:
        shop.boot_standby()
    assert during_shutdown == during_return == Disruption()


def test_upgraded_cluster_accepts_the_setting_that_doctor_recommends(shop: PackagedCluster) -> None:
    # The lab is no production system, so the doctor has other findings too.
    assert NEW_SETTING in shop.run(shop.owner, f"{documented('kage doctor')} || [ $? = 1 ]")
    with undisturbed(shop, "new setting"):
        shop.configure(f"s/^{OLD_SETTING}/{NEW_SETTING}/")


def test_plan_lists_the_new_setting_until_it_is_removed(shop: PackagedCluster, old: Path) -> None:
    with undisturbed(shop, "removal of the new setting"):
        assert re.search(rf"before downgrading: .*{NEW_SETTING}", plan(shop, shop.owner, old))
        shop.configure(f"s/^{NEW_SETTING}/{OLD_SETTING}/")
    assert "before downgrading" not in plan(shop, shop.owner, old)


def test_downgrade_disturbs_no_client(shop: PackagedCluster, old: Path) -> None:
    with undisturbed(shop, "downgrade"):
        install(shop, "apt install --allow-downgrades ./FILE", old)


def test_downgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the downgrade")


def test_downgraded_owner_restores_the_backup_of_the_new_release(shop: PackagedCluster) -> None:
    require_backups(shop, 2)
    shop.query("DROP TABLE backed_up")
    shop.run_with_volumes(shop.owner, "echo shop | kage mirror restore shop")
    shop.wait_protected()
    assert shop.query("SELECT answer FROM backed_up").split() == ["42"]
