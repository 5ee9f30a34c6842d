"""Follows docs/how-to/upgrade.md from the last release and back, while a client writes to the cluster.

The tests build on each other. With `-s`, each step prints its lost writes, failed requests and longest stall.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from packages.wheel import wheel_version
from tests.lab import image
from tests.lab.packaged_cluster import HAPROXY, TAG, PackagedCluster
from tests.machines.machine import PROJECT
from tests.packaging import build_cache
from tests.released.checkout import RELEASED, ReleaseNotFoundError
from tests.support.capabilities import installed, needs
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_800), needs(installed(HAPROXY))]

PAGE = (PROJECT / "docs/how-to/upgrade.md").read_text()
# These values change if the application restarts, or if a leg is detached and added again.
IDENTITIES = "systemctl show --property MainPID app; stat --format %i /sys/block/md*/md/dev-nbd*"
# Like a DHCP client, this unit takes the network down before systemd kills the disk server.
STOP_NETWORK_AT_SHUTDOWN = """
systemd-run --unit link --remain-after-exit --property Before=network.target \
    --property Before=kagemusha.service --property 'ExecStop=/bin/ip link set eth0 down' true
"""


@pytest.fixture(scope="module")
def old() -> Path:
    """Provide the Debian package of the last release."""
    try:
        return next(build_cache.released(RELEASED[-1]).glob("*.deb"))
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
    """Return a command after asserting that the page contains it."""
    assert command in PAGE
    return command


@contextmanager
def undisturbed(shop: PackagedCluster, title: str) -> Iterator[None]:
    """Assert that the block fails no request, restarts no application and detaches no leg."""
    before = shop.run(shop.owner, IDENTITIES)
    with shop.under_load(title) as client:
        yield
    assert client.failures() == []
    assert shop.run(shop.owner, IDENTITIES) == before


def install(shop: PackagedCluster, command: str, package: Path) -> None:
    """Install a package on the standby and then on the owner."""
    version = wheel_version(next(package.parent.glob("*.whl")))
    for node in (shop.standby, shop.owner):
        shop.run(node, documented(command).replace("FILE", package.name) + " --yes")
        shop.wait_protected()
        shop.run(node, documented("kage status"))
        shop.run(node, documented("kage mirror status"))
        assert {view.name: view.version for view in shop.api(node).status().nodes}[node] == version
        plan = shop.run(node, documented("kage upgrade --plan FILE").replace("FILE", package.name))
        assert plan.count("apt install") == (node == shop.standby)


def reboot_standby(shop: PackagedCluster, title: str) -> None:
    """Reboot the standby, and assert that no request fails."""
    shop.run(shop.standby, STOP_NETWORK_AT_SHUTDOWN)
    with shop.under_load(f"shutdown of the standby, {title}") as client:
        shop.shut_down_standby()
    assert client.failures() == []
    with shop.under_load(f"return of the standby, {title}") as client:
        shop.boot_standby()
    assert client.failures() == []


def test_upgrade_fails_no_request_and_keeps_replica_in_sync(shop: PackagedCluster, new: Path) -> None:
    with undisturbed(shop, "upgrade"):
        plan = shop.run(shop.owner, f"{documented('kage upgrade --plan')} {new.name}")
        assert re.findall(r"^# (db-\d+),", plan, re.MULTILINE) == [shop.standby, shop.owner]
        assert plan.count(f"apt install ./{new.name}\n") == 2
        install(shop, "apt install ./FILE", new)


def test_upgraded_cluster_is_ready(shop: PackagedCluster) -> None:
    assert "ec2:ReplaceRoute" in shop.run(shop.owner, documented("kage iam-policy --with-doctor"))
    # The lab is no production system, so the doctor has findings. A check can time out on a busy host.
    assert "Traceback" not in shop.run(shop.owner, f"{documented('kage doctor')} || [ $? = 1 ]")
    shop.run(shop.owner, " || ".join([documented("kage ready")] * 3))


def test_reboot_of_standby_fails_no_request(shop: PackagedCluster) -> None:
    reboot_standby(shop, "without fast_resync")


def test_upgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    with undisturbed(shop, "enabling fast_resync"):
        shop.configure(fast_resync=True)
    with shop.under_load("switchover after the upgrade"):
        shop.switch_over()


def test_standby_that_leaves_without_reboot_keeps_its_leg(shop: PackagedCluster) -> None:
    with undisturbed(shop, "restart of the standby's agent"):
        shop.run(shop.standby, "kage leave; systemctl restart kagemusha")
        shop.wait_protected()


def test_reboot_of_standby_fails_no_request_and_is_recorded(shop: PackagedCluster) -> None:
    reboot_standby(shop, "with fast_resync")
    log = shop.run(shop.owner, f"journalctl --unit kagemusha --grep {TAG}")
    assert "recording the missed blocks" in log
    assert "could not be held" not in log


def test_downgrade_fails_no_request_and_keeps_replica_in_sync(shop: PackagedCluster, old: Path) -> None:
    with undisturbed(shop, "downgrade"):
        plan = f"{documented('kage upgrade --plan')} {old.name}"
        assert re.search(r"before downgrading: .*\.fast_resync", shop.run(shop.owner, plan))
        shop.configure(fast_resync=False)
        assert "before downgrading" not in shop.run(shop.owner, plan)
        install(shop, "apt install --allow-downgrades ./FILE", old)


def test_downgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    with shop.under_load("switchover after the downgrade"):
        shop.switch_over()
