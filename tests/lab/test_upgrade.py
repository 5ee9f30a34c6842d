"""Follows docs/how-to/upgrade.md from the last release and back, while clients write to the cluster.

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
from tests.lab.lab import NODES
from tests.lab.packaged_cluster import CONFIG_FILE, HAPROXY, LARGE_CHUNKS, TAG, Disruption, PackagedCluster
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
NEW_KEY = "max_hot_pages"  # The last release cannot read this key.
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


def test_upgrade_needs_no_action_and_disturbs_no_client(shop: PackagedCluster, new: Path) -> None:
    unpack = documented("dpkg-deb --extract FILE new")
    show = documented("new/opt/kagemusha/bin/python -I new/opt/kagemusha/bin/kage upgrade --plan FILE")
    with undisturbed(shop, "upgrade"):
        steps = shop.run(shop.standby, f"{unpack}\n{show}".replace("FILE", new.name))
        assert re.findall(r"^# (db-\d+),", steps, re.MULTILINE) == [shop.standby, shop.owner]
        assert steps.count(f"apt install ./{new.name}\n") == 2
        assert "before" not in steps.lower()
        assert re.search(r"After every node has .*kage doctor", steps)
        install(shop, "apt install ./FILE", new)


def test_upgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the upgrade")


def test_commands_of_doctor_hide_the_originals(shop: PackagedCluster) -> None:
    originals = "find /var/lib/app* /var/lib/postgresql/15 -maxdepth 1 -name '*.before-kagemusha'"
    assert "ec2:ReplaceRoute" in shop.run(shop.owner, documented("kage iam-policy --with-doctor"))
    for node in NODES:
        assert len(shop.run(node, originals).split()) == 2
        # The lab is no production system, so the doctor has other findings too.
        report = shop.run(node, f"{documented('kage doctor')} || [ $? = 1 ]")
        shop.run(node, "\n".join(re.findall(r"remedy: (mkdir .* && mv .*)", report)))
        assert shop.run(node, originals) == ""


def test_reboot_of_standby_disturbs_no_client_and_is_recorded(shop: PackagedCluster) -> None:
    shop.run(shop.standby, STOP_NETWORK_AT_SHUTDOWN)
    with shop.under_load("shutdown of the standby") as during_shutdown:
        shop.shut_down_standby()
    with shop.under_load("return of the standby") as during_return:
        shop.boot_standby()
    assert during_shutdown == during_return == Disruption()
    log = shop.run(shop.owner, f"journalctl --unit kagemusha --grep {TAG}")
    assert "recording the missed blocks" in log
    assert "could not be held" not in log


def test_upgraded_cluster_accepts_a_new_key_and_a_fine_bitmap(shop: PackagedCluster) -> None:
    with undisturbed(shop, "conversion to a fine bitmap"):
        shop.configure(f"/^{LARGE_CHUNKS}/c {NEW_KEY} = 4")
        shop.run(shop.owner, documented("kage mirror rebuild-bitmap TAG --kind fine").replace("TAG", TAG))
        shop.wait_bitmap(fine=True)
    switch_over(shop, "with the fine bitmap")


def test_plan_lists_each_step_before_the_downgrade_until_it_is_done(shop: PackagedCluster, old: Path) -> None:
    convert = documented("kage mirror rebuild-bitmap TAG --kind coarse").replace("TAG", TAG)
    with undisturbed(shop, "conversion to a coarse bitmap"):
        steps = plan(shop, shop.owner, old)
        assert re.search(rf"before downgrading: .*\.{NEW_KEY}", steps)
        assert convert in steps
        shop.configure(f"/^{NEW_KEY} /d")
        shop.run(shop.owner, convert)
        shop.wait_bitmap(fine=False)
        (remaining,) = re.findall("before downgrading.*", plan(shop, shop.owner, old))
        assert remaining.endswith("Run kage switchover shop")
    switch_over(shop, "with the coarse bitmap")
    assert "before downgrading" not in plan(shop, shop.owner, old)


def test_downgrade_disturbs_no_client(shop: PackagedCluster, old: Path) -> None:
    with undisturbed(shop, "downgrade"):
        install(shop, "apt install --allow-downgrades ./FILE", old)


def test_downgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the downgrade")
