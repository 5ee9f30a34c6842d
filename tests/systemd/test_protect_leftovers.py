"""Tests that nginx publishes no copy of a private directory in its document root. The tests run in order."""

import json
import sys
from collections.abc import Iterator

import pytest

from tests.released.checkout import checkout
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.applications import CURL
from tests.systemd.systemd_container import SystemdContainer
from tests.systemd.test_guarded_units import INSTALL, SharedDiskCluster, shell
from tests.systemd.test_protect_application import DRIVER, kage
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

RELEASE = "05dac57c"
# The web server is not protected, so it also publishes the document root of the standby.
FILES = {
    "/etc/web.conf": "pid /run/web.pid; user www-data; events {}\n"
    "http { access_log off; server { listen 8000; root /srv/site; location /data/ { return 403; } } }",
    "/etc/systemd/system/web.service": "[Service]\nType=forking\nExecStart=nginx -e stderr -c /etc/web.conf",
    "/etc/systemd/system/app.service": "[Service]\nExecStart=sleep infinity\n"
    f"ExecStartPre=sh -c 'date >>/srv/site/data/payroll'{INSTALL}",
}
SETUP = """
mkdir -p /mnt/disk/mirror /mnt/disk/unused /srv/mirror /mnt/app /srv/site/data
echo public >/srv/site/index.html; echo private >/srv/site/data/payroll
chown -R www-data /srv/site; chmod 750 /srv/site/data
systemctl enable --now app; systemctl start web
"""
PROTECT = "protect app --data /srv/site/data --mirror /dev/none --no-vip --yes"
KILLED = 128 + 9


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    require(SYSTEMD, program("nginx"))
    started = SharedDiskCluster(tmp_path_factory.mktemp("leftovers"), CLUSTER_TABLES, FILES, SETUP)
    try:
        started.start()
        yield started
    finally:
        started.stop()


def published(cluster: Cluster) -> set[str]:
    """Return the files that a client can fetch from any node, except the public page."""
    fetch = f'if {CURL} -o /dev/null "localhost:8000/$name"; then echo "$name"; fi'
    script = f"find /srv/site -type f -printf '%P\\n' | while read -r name; do {fetch}; done"
    names = [set(shell(box, script).split()) for box in cluster.boxes.values()]
    assert all("index.html" in found for found in names)
    return set.union(*names) - {"index.html"}


def warnings(box: SystemdContainer) -> list[dict[str, str]]:
    rows = json.loads(box.run("kage", "doctor", "--json", check=False))["rows"]
    return [row for row in rows if row["check"] == "leftovers" and row["outcome"] != "ok"]


def erase_mirror(cluster: Cluster) -> None:
    cluster.boxes["db-01"].run("find", "/mnt/disk/mirror", "-mindepth", "1", "-delete")


def test_rollback_that_copies_back_publishes_nothing(cluster: Cluster) -> None:
    active = cluster.boxes["db-01"]
    drop_in = active.path("/run/systemd/system/app.service.d/fail.conf")
    drop_in.parent.mkdir()
    drop_in.write_text("[Service]\nExecStartPre=sh -c '! mountpoint /srv/site/data'\n")
    active.run("systemctl", "daemon-reload")
    assert "was copied back" in kage(cluster, PROTECT)
    drop_in.unlink()
    active.run("systemctl", "daemon-reload")
    assert published(cluster) == set()
    assert active.run("stat", "-c", "%U %a", "/srv/site/data") == "www-data 750"


def test_protect_and_unprotect_publish_nothing_even_after_a_recursive_chmod(cluster: Cluster) -> None:
    active = cluster.boxes["db-01"]
    kage(cluster, PROTECT, code=0)
    for box in cluster.boxes.values():
        shell(box, "chown -R www-data /srv/site; chmod -R a+rX /srv/site")
    assert published(cluster) == set()
    kage(cluster, "unprotect app --yes", fault="kill:sync --file-system", code=KILLED)
    assert published(cluster) == set()
    kage(cluster, "unprotect app --yes", code=0)
    assert (published(cluster), warnings(active)) == (set(), [])
    as_web_server = "setpriv --reuid=www-data --regid=www-data --clear-groups"
    readable = shell(active, f"{as_web_server} find /srv /var/lib/kagemusha* -name payroll || :")
    assert readable == "/srv/site/data/payroll"


def test_move_that_release_0_4_left_unfinished_is_completed_and_secured(cluster: Cluster) -> None:
    erase_mirror(cluster)
    # As after a crash of the host, systemd does not repeat the command.
    released = (
        f"env KAGE_REPETITION=1 WITH_NEWER_AGENT=1 PYTHONPATH={checkout(RELEASE)} {sys.executable} {DRIVER}"
    )
    shell(cluster.boxes["db-01"], f"{released} 'kill:start -- app' {PROTECT} || :")
    assert published(cluster) == {"data.before-kagemusha/payroll"}
    original = kage(cluster, PROTECT, code=0).partition(" keeps the original")[0].split()[-1]
    assert published(cluster) == set()
    assert "private" in cluster.boxes["db-01"].run("cat", f"{original}/payroll")


def test_doctor_secures_what_release_0_4_has_published(cluster: Cluster) -> None:
    active = cluster.boxes["db-01"]
    kage(cluster, "unprotect app --yes", code=0)
    erase_mirror(cluster)
    # Release 0.4.0 rejects the table of a receipt, and reads only its comment.
    shell(active, "sed '/^.unprotected/,/^$/d' /etc/kagemusha/cluster.toml >/run/older.toml")
    active.run("kage", "config", "apply", "/run/older.toml")
    released = f"env WITH_NEWER_AGENT=1 PYTHONPATH={checkout(RELEASE)} {sys.executable} {DRIVER} ''"
    shell(active, f"{released} {PROTECT}; {released} unprotect app --yes")
    assert published(cluster) == {"data.before-kagemusha/payroll"}
    # The container shares the host's root, whose size decides whether the search is also called incomplete.
    (row,) = (row for row in warnings(active) if "reached its limit" not in row["text"])
    shell(active, row["remedy"])
    assert (row["outcome"], published(cluster), warnings(active)) == ("warning", set(), [])
