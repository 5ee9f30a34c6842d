"""The steps of docs/how-to/upgrade.md on a `PackagedCluster`, each with the checks that it must pass."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from packages.wheel import wheel_version
from tests.lab import image
from tests.lab.packaged_cluster import CONFIG_FILE, HAPROXY, KIT_LINK, Disruption, PackagedCluster
from tests.machines.machine import PROJECT
from tests.packaging import build_cache
from tests.released.checkout import PREVIOUS_RELEASE, ReleaseNotFoundError
from tests.support.capabilities import installed, needs, program
from tests.support.logs import LOGS

MARKS = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(3_600),
    needs(installed(HAPROXY), program("psql")),
]
MANUAL = (PROJECT / "docs/how-to/upgrade.md").read_text() + (PROJECT / "CHANGELOG.md").read_text()
UPGRADE_COMMAND = "apt install ./FILE"
DOWNGRADE_COMMAND = "apt install --allow-downgrades ./FILE"
# These values change if an application restarts, or if a leg is detached and added again.
IDENTITIES = """
systemctl show --property MainPID app
runuser -u postgres -- psql -XAtc 'SELECT pg_postmaster_start_time()' 2>/dev/null
stat --format '%i %n' /sys/block/md*/md/dev-*
"""


def run_last_release(
    kind: type[PackagedCluster], request: pytest.FixtureRequest
) -> Iterator[PackagedCluster]:
    """Yield a cluster that the last release has set up, as the body of a module's fixture."""
    try:
        old = next(build_cache.released(PREVIOUS_RELEASE).glob("*.deb"))
        shop = kind(old, next(build_cache.current().glob("*.deb")))
    except (ReleaseNotFoundError, image.LabUnavailableError) as exc:
        pytest.skip(str(exc))
    with shop:
        request.node.stash[LOGS] = shop.log_tails
        shop.set_up()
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


def plan_with_new_package(shop: PackagedCluster, node: str) -> str:
    """Return the plan that the new package prints on a node before it is installed."""
    unpack = documented("dpkg-deb --extract FILE new")
    show = documented("new/opt/kagemusha/bin/python -I new/opt/kagemusha/bin/kage upgrade --plan FILE")
    return shop.run(node, f"{unpack}\n{show}".replace("FILE", shop.new.name))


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
    links = shop.run_on_both(f"readlink {KIT_LINK} || true")
    assert links == {shop.owner: "/srv\n", shop.standby: ""}


def require_backups(shop: PackagedCluster, count: int) -> None:
    """Assert that the installed release lists all backups as complete, and misses none."""
    listing = shop.run(shop.owner, "kage mirror backups")
    assert len(shop.images) == count
    for backup in shop.images:
        assert re.search(rf"{backup}.*\bcomplete\b|\bcomplete\b.*{backup}", listing)
    for node in shop.guests:
        assert "backup-missing" not in {found.kind for found in shop.api(node).status().conditions}
