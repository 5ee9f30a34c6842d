"""Protects the groupware of examples/garoon with `kage protect --export`, and serves a real NFS client."""

import re
from collections.abc import Iterator
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from tests.lab import debian, nfs_client
from tests.lab.guest import BOOT_TIMEOUT_S, Guest
from tests.lab.lab import DEFAULT_GUEST, NODES, cards
from tests.lab.page import Step
from tests.lab.postgresql_example import WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.test_protect import PostgresqlInstances, form_cluster, run, shop
from tests.machines.network import Device
from tests.machines.records import RecordWriter, missing
from tests.machines.reference import CLIENTS, EXAMPLE, PORT, VIRTUAL_ADDRESS

__all__ = ["shop"]

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

DATABASE, FILES, NETWORK = "/var/lib/cyde", "/srv/files", "10.0.1.0/24"
UNITS = {
    "cyde": ("", f"start {PORT} {DATABASE}/cyde.data"),
    "cyss": ("Requires=cyde.service\nAfter=cyde.service\n", str(PORT)),
}
UNIT = """[Unit]
{0}[Service]
Type=forking
ExecStart=/usr/bin/python3 -BES /opt/{name}.py {1} /run/{name}.lock
Restart=always
[Install]
WantedBy=multi-user.target
"""
INSTALL = f"""
mkdir -m 1777 {DATABASE} {FILES} {FILES}/public
systemctl enable cyde cyss
"""
PROTECT = (
    f"kage protect cyde cyss --name groupware --data {DATABASE} --data {FILES} --mirror /dev/vda "
    f"--mirror-path eni-1 --export {FILES}={NETWORK}"
)


class NfsInstances(PostgresqlInstances):
    """Instances on which Debian's NFS server is installed, and therefore runs."""

    ROOT = debian.RootImage(
        "nfs",
        2048,
        ("initramfs-tools", "mdadm", "nfs-kernel-server", "procps", "udev", "xfsprogs"),
        debian.PREPARE_DATABASE,
    )

    def __init__(self, disk_mb: int, files: dict[str, Path]) -> None:
        super().__init__(disk_mb, files | {f"/opt/{path.name}": path for path in EXAMPLE.glob("apps/*.py")})


@pytest.fixture(scope="module", autouse=True)
def root_image(built: None) -> None:
    NfsInstances.ROOT.build()


@pytest.fixture
def client(shop: PostgresqlExample) -> Iterator[Guest]:
    """Provide an application server in the first application subnet."""
    lab = shop.lab
    guest = DEFAULT_GUEST("app-01", lab.vpc, lab.directory, 1)
    lab.network.add(guest.name, (Device("eth0", IPv4Interface("10.0.1.11/24"), "02:00:00:00:0a:01"),))
    try:
        guest.boot(cards(lab.network, guest.name, guest.user))
        guest.wait_up(BOOT_TIMEOUT_S)
        lab.network.set_up(guest)
        yield guest
    finally:
        guest.power_off()


def protect(shop: PostgresqlExample, command: str) -> None:
    """Run a command on db-01. On a busy host, its last check of the standby can be inconclusive."""
    text = shop.lab.guests["db-01"].shell(f"/root/{command} --yes 2>&1 || true", 3 * WAIT_TIMEOUT_S)
    print(text, flush=True)
    assert re.search(rf"healthy on db-01 at {VIRTUAL_ADDRESS}; db-02 is (not known to be )?ready", text), text


@pytest.mark.parametrize("shop", [NfsInstances], indirect=True)
def test_nfs_client_keeps_writing_through_power_cut_and_keeps_export_after_unprotect(shop, client):
    lab, first, second = shop.lab, ("db-01",), ("db-02",)
    for guest in lab.guests.values():
        for name, parts in UNITS.items():
            guest.write(f"/etc/systemd/system/{name}.service", UNIT.format(*parts, name=name))
    shop.run_steps(Step(NODES, INSTALL), Step(first, "systemctl start cyss"))
    form_cluster(shop)

    shop.run_steps(Step(NODES, "systemctl disable --now nfs-server"))
    assert "running or enabled on db-01 and db-02" in run(shop, Step(first, PROTECT), 1)
    shop.run_steps(Step(NODES, "systemctl disable --now nfs-server nfsdcld"))
    protect(shop, PROTECT)
    connections = lab.guests["db-01"].run("ss", "-Htn", "state", "established", "dport", "10809")
    assert "10.0.12.4:" in connections

    writer = nfs_client.start_writer(client, nfs_client.DEFAULT, FILES)
    records = RecordWriter(lab.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], pause_s=1.0)
    protect(shop, f"kage protect cyde --export '{FILES}/public=10.0.4.0/24(ro)'")
    shop.wait_in_sync("db-01")
    shop.run_steps(Step(first, "sync --file-system /"))
    writer.wait_for_progress()
    before = len(writer.times_s())
    lab.power_cut("db-01")
    shop.wait_in_service("db-02")
    writer.wait_for_progress()
    records.wait_more(3, WAIT_TIMEOUT_S)
    owner, file = lab.guests["db-02"], nfs_client.locked_file_name(nfs_client.DEFAULT)
    print(f"Pause: {writer.longest_pause_s(before):.1f} s\n{owner.run('kage', 'timeline', timeout_s=300)}")
    assert nfs_client.try_lock(owner, f"{FILES}/{file}", "python3") == "refused"
    writer.stop()
    records.stop()
    print(f"{len(writer.times_s())} writes, {before} before the cut")
    assert owner.read(f"{FILES}/{file}").startswith(writer.expected_contents())
    assert missing(records.acknowledged(), owner.read(f"{DATABASE}/cyde.data")) == []
    assert owner.run("stat", "--format=%U", f"{FILES}/{file}").strip() == "nobody"
    assert f"{FILES}/public" in owner.run("exportfs")

    client.shell("umount /mnt/nfs-*", WAIT_TIMEOUT_S)
    run(shop, Step(second, "kage unprotect groupware --keep-address"))
    owner.run("systemctl", "is-enabled", "nfs-server")
    point = nfs_client.mount(client, nfs_client.DEFAULT, FILES)
    assert client.shell(f"cat {point}/{file}", WAIT_TIMEOUT_S).startswith(writer.expected_contents())
