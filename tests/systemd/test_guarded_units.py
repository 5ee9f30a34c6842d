"""Tests guarded units in a cluster: Debian's PostgreSQL, an application that requires it, and their triggers.

A directory that both nodes share stands in for the mirror. The tests share a cluster, in any order.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.unit_cluster import CLUSTER_TABLES, NODES, Cluster

VERSION = max((path.name for path in Path("/usr/lib/postgresql").glob("*")), default="15")
DATABASE, DATA = f"postgresql@{VERSION}-main.service", f"/var/lib/postgresql/{VERSION}/main"
TRIGGERS = ("cleanup.timer", "echo.socket", "inbox.path")
UNITS = (DATABASE, "app.service", "cleanup.service", *TRIGGERS)
CONFIG = f"""{CLUSTER_TABLES}
[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.data]
kit = "filesystem"
device = "/mnt/disk/db"
mount_point = "{DATA}"
type = "none"
options = "bind"

[hierarchy.shop.resource.db]
kit = "postgresql"
depends_on = ["data"]
data = "{DATA}"
unit = "{DATABASE}"
check_interval = "1s"

[hierarchy.shop.resource.app]
kit = "systemd"
depends_on = ["db"]
unit = "app.service"
guard = true
check_interval = "1s"
health-check = {{ port = 8080, interval = "500ms" }}
""" + "".join(
    f'[hierarchy.shop.resource.{Path(unit).stem}]\nkit = "systemd"\ndepends_on = ["db"]\n'
    f'unit = "{unit}"\nguard = true\n'
    for unit in TRIGGERS
)
QUERY = "runuser -u postgres -- psql -Atc"
INSTALL = "\n[Install]\nWantedBy=multi-user.target"
FILES = {
    "/etc/systemd/system/app.service": f"""[Unit]
Requires={DATABASE}
After={DATABASE}
[Service]
ExecStartPre=sh -c 'echo app-started >>/mnt/disk/done; while [ -e /run/slow ]; do sleep 0.2; done'
ExecStart=sh -c '/usr/local/lib/worker infinity & sleep 2; exec python3 -m http.server -d /srv 8080'
{INSTALL}""",
    "/etc/systemd/system/cleanup.timer": f"[Timer]\nOnActiveSec=0\nAccuracySec=1ms{INSTALL}",
    # Only the cluster's configuration orders this job after the database.
    "/etc/systemd/system/cleanup.service": "[Service]\nType=oneshot\nExecStart=sleep infinity\n"
    "ExecStopPost=/usr/local/lib/finish-job",
    "/usr/local/lib/finish-job": f"#!/bin/sh\nsleep 1; {QUERY} \"SELECT 'job-ended'\" >>/mnt/disk/done",
    "/etc/systemd/system/echo.socket": f"[Socket]\nListenStream=7007\nAccept=yes{INSTALL}",
    "/etc/systemd/system/echo@.service": "[Service]\nExecStart=sleep infinity",
    "/etc/systemd/system/inbox.path": f"[Path]\nPathExists=/run/inbox{INSTALL}",
    "/etc/systemd/system/inbox.service": "[Service]\nExecStart=sleep infinity",
    "/opt/upgrade/DEBIAN/control": "Package: upgrade\nVersion: 1\nArchitecture: all\n"
    "Maintainer: test\nDescription: Stops the database while it is unpacked",
    "/opt/upgrade/DEBIAN/preinst": f"#!/bin/sh\nsystemctl stop {DATABASE}",
    "/opt/upgrade/DEBIAN/postinst": f"#!/bin/sh -e\nsleep $PAUSE\nsystemctl is-active {DATABASE} && exit 1\n"
    f"systemctl start {DATABASE}",
}
# Each node keeps a working database beneath the mount point, as the package creates it.
SETUP = f"""
cp /bin/sleep /usr/local/lib/worker
rm -rf /etc/postgresql/* {DATA}
pg_createcluster {VERSION} main -- --no-sync
[ -e /mnt/disk/db ] || cp -a {DATA} /mnt/disk/db
dpkg-deb --build /opt/upgrade
systemctl enable postgresql app {" ".join(TRIGGERS)}
systemctl start --job-mode=ignore-dependencies postgresql
"""


class SharedDiskCluster(Cluster):
    """A cluster whose nodes have the same /mnt/disk, and run `setup` before their agents start."""

    def __init__(self, folder: Path, config: str, files: dict[str, str], setup: str) -> None:
        super().__init__(folder, config, files)
        self._setup = setup
        (folder / NODES[0]).mkdir()
        (folder / NODES[1]).symlink_to(NODES[0])

    def _start_agent(self, name: str) -> None:
        self.boxes[name].run("sh", "-ec", f"cd /; {self._setup}")
        super()._start_agent(name)


class ReusedCluster(ExitStack):
    """A cluster that tests share. After `close`, the next test gets a new one."""

    def __init__(self, create: Callable[[], Cluster], prepare: Callable[[Cluster], None]) -> None:
        super().__init__()
        self._create, self._prepare, self._ready = create, prepare, list[Cluster]()

    def get(self) -> Cluster:
        if not self._ready:
            self.close()  # An earlier start may have failed.
            self.callback((cluster := self._create()).stop)
            cluster.start()
            self._prepare(cluster)
            self._ready.append(cluster)
            self.callback(self._ready.clear)
        return self._ready[0]


@pytest.fixture(scope="module")
def reused(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReusedCluster]:
    def create() -> Cluster:
        return SharedDiskCluster(tmp_path_factory.mktemp("guarded"), CONFIG, FILES, SETUP)

    def prepare(cluster: Cluster) -> None:
        cluster.wait_runs_on("db-01", "db-01")
        shell(cluster.boxes["db-01"], f"{QUERY} 'CREATE TABLE kept AS SELECT 53'")

    require(SYSTEMD, program("pg_createcluster"))
    with ReusedCluster(create, prepare) as shared:
        yield shared


@pytest.fixture
def cluster(reused: ReusedCluster) -> Cluster:
    return reused.get()


@pytest.fixture
def doomed_cluster(reused: ReusedCluster) -> Iterator[Cluster]:
    """Provide the shared cluster to a test that leaves it unusable."""
    with reused:
        yield reused.get()


def shell(box: SystemdContainer, script: str) -> str:
    return box.run("sh", "-ec", f"cd /; {script}")


def events(box: SystemdContainer, kind: str) -> list[str]:
    """Return the tags of a node's events of one kind."""
    log = json.loads(box.run("kage", "events", "--json", "--here", "--limit", "1000"))
    return [event["tag"] for event in log if event["kind"] == kind]


def wait_served(box: SystemdContainer) -> None:
    script = f"cd /; : </dev/tcp/127.0.0.1/8080 && {QUERY} 'SELECT * FROM kept'"
    wait_until(lambda: box.run("bash", "-c", script, check=False) == "53", TIMEOUT_S, "it serves", 0.5)


@contextmanager
def one_restart(cluster: Cluster) -> Iterator[SystemdContainer]:
    """Yield the owner, and verify that the application is started once more, and not by a recovery."""
    owner = cluster.boxes["db-01"]
    failures, starts = events(owner, "resource-failed"), cluster.logged_actions("db-01").count("app-started")
    yield owner
    wait_served(owner)
    assert events(owner, "resource-failed") == failures
    assert cluster.logged_actions("db-01").count("app-started") == starts + 1


def test_standby_skips_every_start_without_an_error(cluster: Cluster) -> None:
    standby = cluster.boxes["db-02"]
    standby.run("systemctl", "start", "postgresql", "inbox.service", "multi-user.target", *UNITS)
    shell(standby, f"pg_ctlcluster {VERSION} main start; PAUSE=0 dpkg -i /opt/upgrade.deb")
    assert {standby.unit_property(unit, "ActiveState") for unit in (*UNITS, "inbox.service")} == {"inactive"}
    assert " down " in standby.run("pg_lsclusters")


def test_database_beneath_mount_point_leaves_standby_ready(cluster: Cluster) -> None:
    assert "differs" not in cluster.boxes["db-02"].run("kage", "ready", "shop")


def test_reload_and_restart_on_owner_cause_no_recovery_after_agent_restart(cluster: Cluster) -> None:
    with one_restart(cluster) as owner:
        owner.run("systemctl", "restart", "kagemusha")
        cluster.wait_runs_on("db-01", "db-01")
        before = owner.unit_property(DATABASE, "MainPID")
        shell(owner, "systemctl reload postgresql; systemctl restart postgresql")
    assert owner.unit_property(DATABASE, "MainPID") not in {"0", before}
    assert " online " in owner.run("pg_lsclusters")


@pytest.mark.long
def test_slow_restart_is_unknown_and_causes_no_recovery(cluster: Cluster) -> None:
    with one_restart(cluster) as owner:
        before = events(owner, "resource-unknown")
        shell(owner, f"touch /run/slow; systemctl restart {DATABASE}")
        wait_until(lambda: events(owner, "resource-unknown") != before, TIMEOUT_S, "an alarm is raised", 3)
        owner.run("rm", "/run/slow")


def test_upgrade_is_not_disturbed_and_dependent_unit_returns(cluster: Cluster) -> None:
    with one_restart(cluster) as owner:
        shell(owner, "PAUSE=13 dpkg -i /opt/upgrade.deb")


@pytest.mark.long
def test_replaced_program_is_shown_until_restart_and_changes_no_exit_code(cluster: Cluster) -> None:
    with one_restart(cluster) as owner:
        owner.run("cp", "--remove-destination", "/bin/sleep", "/usr/local/lib/worker")
        wait_until(lambda: events(owner, "restart-due") == ["app"], TIMEOUT_S, "a restart is due", 5)
        assert "/usr/local/lib/worker" in cluster.boxes["db-02"].run("kage", "status")
        owner.run("systemctl", "restart", "app")
    wait_until(lambda: "lib/worker" not in owner.run("kage", "status", check=False), TIMEOUT_S, "it ends", 3)


@pytest.mark.parametrize("verb", ["kill --signal=KILL", pytest.param("stop", marks=pytest.mark.long)])
def test_crash_and_forgotten_stop_are_repaired(cluster: Cluster, verb: str) -> None:
    owner = cluster.boxes["db-01"]
    failures = events(owner, "resource-failed").count("db")
    shell(owner, f"systemctl {verb} {DATABASE}")
    wait_served(owner)
    assert events(owner, "resource-failed").count("db") == failures + 1


# The command reports the start only once /run/verdict has its exit status, and a failure leaves the server.
LATE_VERDICT = f"""mkdir -p /run/systemd/system/{DATABASE}.d; rm -f /run/verdict
cat >/run/systemd/system/{DATABASE}.d/late.conf <<'END'
[Service]
KillMode=process
ExecStart=
ExecStart=sh -c 'pg_ctlcluster --skip-systemctl-redirect %i start; \\
    until [ -e /run/verdict ]; do sleep 0.1; done; \\
    code=$$(cat /run/verdict); echo 0 >/run/verdict; exit $$code'
MORE
END
systemctl daemon-reload"""


@pytest.mark.parametrize(("setting", "code"), [("", 1), ("ExecStartPost=true", 0)])
def test_database_serves_before_its_start_job_ends(cluster: Cluster, setting: str, code: int) -> None:
    def state() -> str:
        (shop,) = json.loads(owner.run("kage", "status", "--json", check=False))["hierarchies"]
        return next(item for item in shop["resources"] if item["tag"] == "db")["nodes"]["db-01"]["state"]

    owner = cluster.boxes["db-01"]
    failures = events(owner, "resource-failed").count("db")
    forced_stops = events(owner, "stop-forced")
    owner.run("kage", "stop", "db", "--above")
    shell(owner, LATE_VERDICT.replace("MORE", setting))
    try:
        owner.run("kage", "start", "db", "--no-wait")
        wait_until(lambda: shell(owner, f"{QUERY} 'SELECT 1' || true") == "1", TIMEOUT_S, "it answers", 0.5)
        if setting:
            time.sleep(2)
            assert state() != "ISP"
        else:
            wait_until(lambda: state() == "ISP", TIMEOUT_S, "the database is in service", 0.5)
        assert owner.unit_property(DATABASE, "ActiveState") == "activating"
        shell(owner, f"echo {code} >/run/verdict.new; mv /run/verdict.new /run/verdict")
        wait_until(
            lambda: events(owner, "resource-failed").count("db") == failures + code, TIMEOUT_S, "it counts", 1
        )
        wait_until(lambda: state() == "ISP", TIMEOUT_S, "the database is in service", 0.5)
        assert events(owner, "stop-forced") == forced_stops
    finally:
        shell(owner, f"rm /run/systemd/system/{DATABASE}.d/late.conf; systemctl daemon-reload")
    owner.run("kage", "start", "shop", "--hierarchy")
    wait_served(owner)


@pytest.mark.long
def test_switchover_stops_triggered_services_and_closes_guard(cluster: Cluster) -> None:
    owner, standby = cluster.boxes.values()
    owner.run("bash", "-ec", "touch /run/inbox; : </dev/tcp/127.0.0.1/7007")
    running = ("systemctl", "list-units", "--no-legend", "--state=running,start", "echo@*", "inbox.service")
    wait_until(lambda: len(owner.run(*running).splitlines()) == 2, TIMEOUT_S, "both are triggered")
    owner.run("kage", "switchover", "shop", "--force")
    wait_served(standby)
    assert owner.run(*running) == ""
    owner.run("systemctl", "start", *UNITS)
    assert {owner.unit_property(unit, "ActiveState") for unit in UNITS} <= {"inactive", "failed"}
    owner.run("rm", "/run/inbox")
    owner.run("kage", "switchover", "shop", "--force")
    wait_served(owner)
    standby.run("systemctl", "reset-failed")


def test_shutdown_hands_over_in_order_and_hidden_data_is_not_served(doomed_cluster: Cluster) -> None:
    cluster = doomed_cluster
    owner, standby = cluster.boxes.values()
    cluster.wait_runs_on("db-01", "db-01")
    shell(standby, f"runuser -u postgres -- pg_ctlcluster {VERSION} main start")  # This bypasses systemd.
    before = cluster.logged_actions("db-01")
    owner.shut_down("poweroff")
    wait_served(standby)
    assert cluster.logged_actions("db-01") == [*before, "job-ended", "app-started"]
    assert "not properly shut down" not in shell(standby, "cat /var/log/postgresql/*-main.log")
