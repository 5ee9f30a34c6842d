"""Upgrades a hand-written hierarchy from the last release and back, while clients write to it.

The hierarchy has only the keys that it needs. Its standby has other settings than the owner, which the last
release does not notice. The tests build on each other.
"""

import re
from collections.abc import Iterator

import pytest

from tests.lab.packaged_cluster import CONFIG_FILE, PackagedCluster
from tests.lab.upgrade_steps import (
    DOWNGRADE_COMMAND,
    MARKS,
    UPGRADE_COMMAND,
    install,
    plan,
    plan_with_new_package,
    require_backups,
    require_ready,
    run_last_release,
    switch_over,
    undisturbed,
)

pytestmark = MARKS

SETTINGS = "/etc/default/app"
# The units stop, and the application gets a settings file that names its node.
PREPARE_HOST = f"""
pg_dropcluster --stop 15 main
systemctl stop app
rm /var/lib/app/records
echo "GREETING=$(hostname)" >{SETTINGS}
echo EnvironmentFile={SETTINGS} >>/etc/systemd/system/app.service
systemctl daemon-reload
printf '%s\\n' 'AUTO -all' 'ARRAY <ignore> UUID=00000000:00000000:00000000:00000000' >>/etc/mdadm/mdadm.conf
"""
STORAGE = """
[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.mirror-data]
kit = "mirror"
name = "data"
node.db-01.disk = "{db-01}"
node.db-02.disk = "{db-02}"

[hierarchy.shop.resource.fs-data]
kit = "filesystem"
depends_on = ["mirror-data"]
device = "/dev/md/data"
mount_point = "/var/lib/app"
type = "xfs"
"""
CREATE_DATA = """
kage config apply storage.toml --timeout 200s
kage mirror create mirror-data db-01 --mkfs xfs --erase-unrecognised db-01,db-02
install --directory --owner postgres --group postgres --mode 700 /var/lib/app/postgresql
cd /var/lib/app/postgresql
runuser -u postgres -- /usr/lib/postgresql/15/bin/initdb --auth-local peer --auth-host scram-sha-256 -D .
echo "listen_addresses = '*'" >>postgresql.conf
echo 'host all all 10.0.0.0/16 scram-sha-256' >>pg_hba.conf
"""
# A check takes seconds in a guest, so the checks are rare.
APPLICATIONS = """
[hierarchy.shop.resource.db]
kit = "postgresql"
depends_on = ["fs-data"]
data = "/var/lib/app/postgresql"
check_interval = "60s"
timeouts.quick_check = "120s"

[hierarchy.shop.resource.app-service]
kit = "systemd"
depends_on = ["db"]
unit = "app.service"
check_interval = "60s"
timeouts.quick_check = "120s"

[hierarchy.shop.backup]
every = "744h"
"""


class HandWrittenCluster(PackagedCluster):
    """The same applications, in a hierarchy that `kage protect` has not written."""

    def _protect(self, disks: str) -> None:
        owner = self.guests[self.owner]
        self.run_on_both(PREPARE_HOST)
        storage = STORAGE.format_map(dict(disk.split("=") for disk in disks.split(",")))
        owner.write("/root/storage.toml", owner.read(CONFIG_FILE) + storage)
        self.run(self.owner, CREATE_DATA)
        owner.write("/root/applications.toml", APPLICATIONS)
        self.configure("$r /root/applications.toml")
        self.run(self.owner, "timeout 200 sh -c 'until pg_isready; do sleep 1; done'")
        self._create_table()


@pytest.fixture(scope="module")
def shop(request: pytest.FixtureRequest) -> Iterator[PackagedCluster]:
    """Provide a cluster that runs the last release."""
    yield from run_last_release(HandWrittenCluster, request)


def test_plan_names_the_file_that_will_make_the_standby_not_ready(shop: PackagedCluster) -> None:
    require_ready(shop, shop.owner)
    steps = plan_with_new_package(shop, shop.owner)
    assert re.search(rf"a standby of shop will be `not ready` if it differs in .*{SETTINGS}", steps)
    assert "shop will get a start guard for app.service" in steps


def test_upgrade_disturbs_no_client(shop: PackagedCluster) -> None:
    with undisturbed(shop, "upgrade"):
        install(shop, UPGRADE_COMMAND, shop.new, check=lambda _shop, _node: None)


def test_only_the_announced_file_makes_the_standby_not_ready(shop: PackagedCluster) -> None:
    with undisturbed(shop, "remedy"):
        assert SETTINGS in shop.run(shop.owner, "if kage ready; then exit 1; fi")
        shop.run(shop.owner, f"kage ready shop --accept {SETTINGS}")
        require_ready(shop, shop.owner)


def test_upgraded_standby_takes_over_with_every_write_and_takes_a_backup(shop: PackagedCluster) -> None:
    switch_over(shop, "after the upgrade")
    shop.run_with_volumes(shop.owner, "kage mirror snapshot --hierarchy shop")
    require_backups(shop, 2)


def test_downgrade_with_the_keys_of_the_plan_disturbs_no_client(shop: PackagedCluster) -> None:
    with undisturbed(shop, "downgrade"):
        keys = re.findall(r"(\w+ = (?:true|\[.*?\])) in \[(.*?)\]", plan(shop, shop.owner, shop.old))
        assert {key.partition(" ")[0] for key, _table in keys} == {"guard", "compare"}
        shop.configure(*(rf"/^\[{table}\]/a {key}" for key, table in keys))
        install(shop, DOWNGRADE_COMMAND, shop.old)


def test_downgraded_standby_takes_over_with_every_write(shop: PackagedCluster) -> None:
    switch_over(shop, "after the downgrade")
    require_backups(shop, 2)
