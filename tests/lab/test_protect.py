"""Runs the README of examples/postgresql on two Debian instances, and interrupts `kage protect`."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

import pytest

from agent.cli.guided.conventions import route_table_tag
from tests.lab import image
from tests.lab.instances import DISK, Instances
from tests.lab.page import Step, steps
from tests.lab.postgresql_example import EXAMPLE, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.rows import SETUP
from tests.machines.reference import VIRTUAL_ADDRESS, environment
from tests.packaging import build_cache
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

DISK_MB = 400  # xfs needs at least 300 MB.
RESULT = f"postgresql is healthy on db-01 at {VIRTUAL_ADDRESS}; db-02 is ready."
# On a busy host, the readiness check of `protect` or `switchover` times out, and advises a repetition.
READINESS_UNKNOWN = re.compile("is not known to be ready|there was no result within")
MAX_ATTEMPTS = 10
ORIGINAL = "/var/lib/postgresql/15/main"
INSTALL = "apt-get install --yes /root/kagemusha_*.deb; systemctl enable --now kagemusha-softdog"
CONFIGURE = f"""
kage keygen
sed '/^.hierarchy.shop.$/,$d' /root/cluster.toml >/etc/kagemusha/cluster.toml
echo '# Virtual IP for `kage protect`: {VIRTUAL_ADDRESS}' >>/etc/kagemusha/cluster.toml
scp -p /etc/kagemusha/cluster.key /etc/kagemusha/cluster.toml root@10.0.6.4:/etc/kagemusha/
echo 'host all all 10.0.0.0/16 scram-sha-256' >>/etc/postgresql/15/main/pg_hba.conf
"""
TAG_TABLES = """
import sys, botocore.session
key, value, *tables = sys.argv[1:]
ec2 = botocore.session.get_session().create_client("ec2")
ec2.create_tags(Resources=tables, Tags=[dict(Key=key, Value=value)])
"""
# The move runs `sync` after each of its stages. This wrapper kills the command when CONDITION holds.
KILLING_SYNC = '#!/bin/sh\n/bin/sync "$@"\nif CONDITION; then kill -KILL $PPID; fi\n'


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Iterator[PostgresqlExample]:
    """Provide a cluster without hierarchies, whose route tables are tagged as by `kage aws setup`."""
    (package,) = build_cache.current().glob("*.deb")
    try:
        lab = Instances(DISK_MB, {f"/root/{package.name}": package})
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))
    with lab:
        shop, both = PostgresqlExample(lab), tuple(lab.guests)
        request.node.stash[LOGS] = shop.log_tails
        variables = [f"{name}={value}" for name, value in environment("db-01").items()]
        tagging = (sys.executable, "-c", TAG_TABLES, *route_table_tag("shop"), *lab.world.route_tables)
        lab.vpc.run("env", *variables, *tagging)
        shop.run_steps(
            Step(both, INSTALL),
            Step(("db-01",), CONFIGURE),
            Step(both, "systemctl enable --now kagemusha"),
            Step(("db-01",), "until kage nodes --json | grep -q alive; do sleep 2; done"),
        )
        yield shop


def run(shop: PostgresqlExample, step: Step, code: int = 0) -> str:
    """Run a step with the lab's disks, answer its question with yes, and return its output."""
    command = step.text.strip().replace("/dev/disk/by-id/DISK1", DISK).replace("/dev/disk/by-id/DISK2", DISK)
    (node,) = step.nodes
    script = f"echo y | {command} 2>&1 && echo 0 || echo $?"
    for _attempt in range(MAX_ATTEMPTS):
        output = shop.lab.guests[node].shell(script, 3 * WAIT_TIMEOUT_S)
        text, _, actual = output.strip().rpartition("\n")
        print(f"$ {command}\n{text}", flush=True)
        if not READINESS_UNKNOWN.search(text):
            break
    assert actual == str(code), output
    return text


def run_and_kill(shop: PostgresqlExample, step: Step, condition: str) -> None:
    """Run a step, and kill it after the first stage of the move at which a shell condition holds."""
    guest = shop.lab.guests["db-01"]
    guest.write("/usr/local/bin/sync", KILLING_SYNC.replace("CONDITION", condition), 0o755)
    run(shop, step, 128 + 9)
    guest.shell("rm /usr/local/bin/sync; /bin/sync")


@pytest.mark.lab
def test_readme_moves_database_to_a_mirror_that_switches_over(shop: PostgresqlExample) -> None:
    _, prepare, protect, switch_over = steps((EXAMPLE / "README.md").read_text())
    shop.query("db-01", f"{SETUP}; INSERT INTO kept VALUES (-1)")
    run(shop, prepare)
    assert RESULT in run(shop, protect)
    rows = shop.start_rows()
    # Naming the node skips the readiness check, which can time out while the client saturates the guest.
    run(shop, Step(switch_over.nodes, f"{switch_over.text.strip()} --node db-02"))
    rows.wait_more(20, WAIT_TIMEOUT_S)
    rows.stop()
    assert shop.missing(rows, "db-02") == []
    assert shop.query("db-02", "SELECT number FROM kept WHERE number < 0").split() == ["-1"]


def test_database_is_moved_to_a_mirror_without_loss_despite_interruptions(shop: PostgresqlExample) -> None:
    install, prepare, protect, switch_over = steps((EXAMPLE / "README.md").read_text())
    active, standby = shop.lab.guests.values()
    shop.run_steps(install)
    shop.query("db-01", f"{SETUP}; INSERT INTO kept VALUES (-1)")
    assert "is not replicated" in run(shop, Step(("db-01",), "kage protect postgresql"), 1)
    assert "on db-02, run `sudo kage protect postgresql --standby`" in run(shop, protect, 1)
    run(shop, prepare)

    # The agents accept a filesystem that leaves room for a conversion, so only the command refuses this one.
    standby.run("mkfs.ext4", "-q", DISK, "100M")
    # The refusal names the filesystem only if db-02 has already tried to serve the disk.
    assert re.search(f"db-02: {DISK} (holds ext4|is not blank)", run(shop, protect, 1))
    assert "[hierarchy" not in active.read("/etc/kagemusha/cluster.toml")
    standby.shell(
        f"e2fsck -fn {DISK}; wipefs --all {DISK}; dd if=/dev/zero of={DISK} bs=1M count=1 conv=fsync"
    )

    # The copy is complete, but the operator starts the original again, which makes the copy stale.
    run_and_kill(shop, protect, f"[ ! -e {ORIGINAL}/postmaster.pid ]")
    active.run("systemctl", "start", "postgresql@15-main", timeout_s=WAIT_TIMEOUT_S)
    shop.query("db-01", "INSERT INTO kept VALUES (-2)")

    # The host loses power directly after the commit point, and the mirror fails over.
    shop.wait_in_sync("db-01")
    run_and_kill(shop, protect, f"[ ! -e {ORIGINAL}/global/pg_control ]")
    shop.lab.power_cut("db-01")
    shop.wait_in_service("db-02")
    shop.lab.start("db-01", timeout_s=WAIT_TIMEOUT_S)
    shop.wait_in_sync("db-02")
    assert "was started on db-01" in run(shop, Step(("db-02",), protect.text), 1)

    assert RESULT in run(shop, protect)
    assert "Nothing needs to be changed." in run(shop, protect)
    active.run("test", "-s", f"{ORIGINAL}/global/pg_control.moved")
    run(shop, switch_over)
    assert shop.query("db-02", "SELECT number FROM kept WHERE number < 0 ORDER BY 1").split() == ["-2", "-1"]
