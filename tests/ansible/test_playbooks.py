"""Runs the playbooks of docs/how-to/ansible.md with ansible-core, on bare hosts with systemd."""

import json
import re
import shutil
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.ansible.site import ADDRESSES, PLAYBOOK, VIP, Site, changed_hosts
from tests.machines.machine import wait_until
from tests.packaging import build_cache
from tests.released.checkout import PREVIOUS_RELEASE, VERSIONS
from tests.support.capabilities import CLONE, SYSTEMD, installed, needs, program
from tests.systemd.systemd_container import TIMEOUT_S

pytestmark = [
    pytest.mark.timeout(2_400),
    needs(CLONE, SYSTEMD, program("redis-cli"), installed("/usr/lib/python3/dist-packages/apt")),
]

PATCH, REBOOT = "kagemusha.cluster.patch", "touch /run/reboot-required"
PREVIOUS_VERSION = VERSIONS[PREVIOUS_RELEASE].rpartition(".")[0]
CONFIG_FILE, DOWNTIME = "/etc/kagemusha/cluster.toml", "--extra-vars=kagemusha_allow_downtime=true"
DEGRADED = "--extra-vars=kagemusha_allow_degraded=true"
# The nodes share the directory of Redis, which looks like a local disk to each of them.
OPTIONS = {"check": "tcp://:6379", "accept": ["/mnt/disk"]}
REDIS = {"name": "redis", "units": ["redis"], "host": "db-01", "options": OPTIONS}
# The client prints each number whose write Redis has acknowledged.
CLIENT = f"""n=0; while n=$((n + 1)); do
    timeout 2 redis-cli -e -h {VIP} rpush values $n >/dev/null 2>&1 && echo $n; sleep 0.1
done"""
CONFIG = """# The shop's cluster: "店"
[cluster]
name = "shop"
preset = "conservative"
quorum = "majority"
witnesses = ["witness"]
key_file = "/etc/kagemusha/cluster.key"

[comm_path.main]
priority = 1
{% for host in groups.kagemusha %}
{{ host }} = "{{ hostvars[host].ansible_host }}"
{% endfor %}

[self_fence]
command = ["/bin/false", "no-log-may-show-this"]

[hierarchy.redis]
nodes = ["db-01", "db-02"]
may_differ = ["/mnt/disk"]

[hierarchy.redis.resource.server]
kit = "systemd"
unit = "redis.service"
"""
PACKAGED_FILE = "/var/lib/shop/plugin"
FILESYSTEM = """
[hierarchy.redis.resource.files]
kit = "filesystem"
device = "/mnt/disk/files"
mount_point = "/var/lib/shop"
type = "none"
options = "bind"
"""


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    started = Site(tmp_path_factory.mktemp("ansible"), has_witness=getattr(request, "param", False))
    try:
        started.start()
        started.set_variables(kagemusha_watchdog=False, kagemusha_applications=[REDIS])
        yield started
    finally:
        started.stop()


def ownership(site: Site, node: str = "db-01") -> tuple[str, int]:
    """Return the owner and its term, which increases with every move."""
    (view,) = json.loads(site.boxes[node].run("kage", "status", "--json"))["hierarchies"]
    return view["owner"], view["term"]


def versions(site: Site) -> list[str]:
    query = ("dpkg-query", "--show", "--showformat=${Version}", "patch-test")
    return [box.run(*query) for box in site.boxes.values()]


def assert_no_secret_is_logged(site: Site, output: str) -> None:
    logs = output + "".join(box.run("journalctl", "--all", "--output=verbose") for box in site.boxes.values())
    assert site.boxes["db-02"].run("cat", "/etc/kagemusha/cluster.key").split()[-1] not in logs
    assert not re.search(r'invitation\\?": \\?"\w|stdin=\w{4}|no-log-may-show-this', logs)


def await_writes(acknowledged: Path) -> None:
    count = len(acknowledged.read_text().split())
    wait_until(lambda: len(acknowledged.read_text().split()) > count + 5, TIMEOUT_S, "the client writes", 0.2)


@pytest.mark.long
def test_bare_hosts_are_protected_once_and_patched_with_one_switchover(site: Site) -> None:
    owner, standby = site.boxes.values()
    owner.run("systemctl", "start", "redis")
    pid = owner.unit_property("redis", "MainPID")
    output = site.play("site.yml", "-vvv", DOWNTIME)
    assert f"redis is healthy on db-01 at {VIP}; db-02 is ready" in output
    assert owner.unit_property("redis", "MainPID") == pid
    assert_no_secret_is_logged(site, output)
    assert changed_hosts(site.play("site.yml")) == set()

    client, acknowledged = site.vpc.spawn("sh", "-c", CLIENT, log="client"), site.vpc.logs / "client"
    await_writes(acknowledged)
    _, term = ownership(site)
    site.publish(2, REBOOT)
    site.play(PATCH)
    await_writes(acknowledged)
    client.stop()
    assert (site.reboots, versions(site), ownership(site)) == (
        ["db-02", "db-01"],
        ["2", "2"],
        ("db-02", term + 1),
    )
    assert set(acknowledged.read_text().split()) <= set(
        standby.run("redis-cli", "lrange", "values", "0", "-1").split()
    )


@pytest.mark.long
def test_interrupted_runs_continue_and_never_touch_the_owner_without_a_standby(site: Site) -> None:
    owner, standby = site.boxes.values()
    owner.run("systemctl", "start", "redis")
    assert changed_hosts(site.play("site.yml", "--check")) == {"db-01", "db-02"}
    assert not owner.path("/usr/bin/kage").exists()
    assert "db-01 may be one" in site.play("site.yml", "--limit=db-02", succeeds=False)
    standby.run(
        "nft", "add table ip wall { chain in { type filter hook input priority 0; tcp dport 7400 drop; }; }"
    )
    assert "timed out waiting for a node to connect" in site.play("site.yml", succeeds=False)
    key = owner.run("cat", "/etc/kagemusha/cluster.key")
    standby.run("nft", "delete table ip wall")
    assert "-e kagemusha_allow_downtime=true" in site.play("site.yml", succeeds=False)
    site.play("site.yml", DOWNTIME)
    assert standby.run("cat", "/etc/kagemusha/cluster.key") == key
    before = (ownership(site), owner.unit_property("redis", "MainPID"))

    site.publish(2, "exit 1")
    assert changed_hosts(site.play(PATCH, "--check")) == {"db-01", "db-02"}
    assert "The update of db-02 has failed" in site.play(PATCH, succeeds=False)
    site.publish(3, REBOOT)
    site.play(PATCH, "-e", "kagemusha_timeout=20", succeeds=False, stays_off={"db-02"})
    site.play(PATCH, succeeds=False, stays_off={"db-02"})
    alone = ("--limit=db-01", "-e", "kagemusha_timeout=5")
    assert "db-02 is not reachable" in site.play(PATCH, *alone, succeeds=False, stays_off={"db-02"})
    site.boot("db-02")
    standby.run("mv", "/etc/systemd/system/redis.service", "/root")
    standby.run("systemctl", "daemon-reload")
    assert "db-02 is not ready" in site.play(PATCH, "-e", "kagemusha_timeout=30", succeeds=False)
    assert "db-02 is not ready" in site.play("site.yml")
    assert (ownership(site), owner.unit_property("redis", "MainPID"), versions(site)) == (*before, ["1", "3"])

    standby.run("mv", "/root/redis.service", "/etc/systemd/system")
    standby.run("systemctl", "daemon-reload")
    site.publish(4)
    site.play(PATCH)
    assert (site.reboots, versions(site), ownership(site)) == ([], ["4", "4"], ("db-02", before[0][1] + 1))
    assert changed_hosts(site.play(PATCH)) == changed_hosts(site.play("site.yml")) == set()


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_given_file_is_applied_unless_that_loses_a_change_or_interrupts_the_service(site: Site) -> None:
    owner, template = site.boxes["db-01"], site.controller.folder / "cluster.toml.j2"
    site.set_variables(kagemusha_watchdog=False, kagemusha_applications=[], kagemusha_config=template.name)
    template.write_text(CONFIG.replace("priority", "priorty"))
    assert "line 10: comm_path.main.priorty" in site.play("site.yml", succeeds=False)
    template.write_text(CONFIG)
    assert_no_secret_is_logged(site, site.play("site.yml", "-vvv"))
    owner.run("kage", "ready", "--wait")
    assert changed_hosts(site.play("site.yml")) == set()

    template.write_text(harmless := CONFIG + 'check_interval = "7s"\n')
    assert '+check_interval = "7s"' in site.play("site.yml", "--check", "--diff")
    assert "7s" not in owner.run("cat", CONFIG_FILE)
    site.play("site.yml")
    assert "7s" in site.boxes["witness"].run("cat", CONFIG_FILE)

    for box in site.boxes.values():
        box.run("cp", "/etc/systemd/system/redis.service", "/etc/systemd/system/store.service")
        box.run("systemctl", "daemon-reload")
    template.write_text(harmless.replace("redis.service", "store.service"))
    assert "would interrupt redis" in site.play("site.yml", succeeds=False)
    site.play("site.yml", DOWNTIME)
    assert owner.unit_property("store", "ActiveState") == "active"

    owner.run("sh", "-ec", f"sed s/7s/8s/ {CONFIG_FILE} >/tmp/new.toml; kage config apply /tmp/new.toml")
    output = site.play("site.yml")
    assert ("they were kept" in " ".join(output.split()), changed_hosts(output)) == (True, set())
    template.write_text(edited := template.read_text().replace("The shop's", "Our"))
    site.play("site.yml")
    assert re.search('(?s)# Our cluster.*"8s"', owner.run("cat", CONFIG_FILE))
    template.write_text(edited.replace("7s", "9s"))
    assert "conflicts with the file's edits" in site.play("site.yml", succeeds=False)
    for box in site.boxes.values():
        box.path("/var/lib/kagemusha/applied-by-ansible.json").unlink()
    assert "was not applied by Ansible" in site.play("site.yml", succeeds=False)
    assert "8s" in owner.run("cat", CONFIG_FILE)

    (file := template.with_suffix("")).write_bytes(b"\xef\xbb\xbf" + owner.path(CONFIG_FILE).read_bytes())
    site.set_variables(kagemusha_applications=[], kagemusha_config=file.name)
    assert changed_hosts(site.play("site.yml")) == set()
    file.write_bytes(file.read_bytes().replace(b"\n", b"\r\n"))
    assert changed_hosts(site.play("site.yml")) == {"db-01"}
    assert changed_hosts(site.play("site.yml")) == set()


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_package_with_files_in_the_data_is_updated_in_place_and_only_with_permission(site: Site) -> None:
    owner, template = site.boxes["db-01"], site.controller.folder / "cluster.toml.j2"
    site.set_variables(kagemusha_watchdog=False, kagemusha_applications=[], kagemusha_config=template.name)
    template.write_text(CONFIG + 'depends_on = ["files"]\nguard = true\n' + FILESYSTEM)
    site.publish(2, file=PACKAGED_FILE)
    for box in site.boxes.values():
        box.run("sh", "-ec", "mkdir -p /mnt/disk/files; dpkg --install /mnt/disk/repository/patch.deb")
        box.run("mv", PACKAGED_FILE, "/mnt/disk/files")
    site.play("site.yml")
    owner.run("kage", "ready", "--wait")
    before = ownership(site)

    site.publish(3, "hostname >>/mnt/disk/order", PACKAGED_FILE)
    assert "-e kagemusha_allow_downtime=true" in site.play(PATCH, succeeds=False)
    assert versions(site) == ["2", "2", "2"]
    site.play(PATCH, DOWNTIME, "-e", "kagemusha_timeout=60")
    assert (versions(site), owner.run("cat", PACKAGED_FILE), ownership(site)) == (["3"] * 3, "3", before)
    assert owner.run("tail", "-n1", "/mnt/disk/order") == "db-01"


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_upgrade_takes_the_owner_last_and_ends_at_the_first_failure(site: Site) -> None:
    owner, standby, _ = site.boxes.values()
    site.set_variables(kagemusha_watchdog=False, kagemusha_applications=[REDIS], kagemusha_init_options=[])
    site.play("site.yml", DOWNTIME)
    pid = owner.unit_property("redis", "MainPID")
    site.set_package(site.build_package("99.0.0"))

    def upgraded() -> list[bool]:
        return [
            "99" in box.run("dpkg-query", "--show", "kagemusha").split(".")[0] for box in site.boxes.values()
        ]

    standby.path("/etc/dpkg/dpkg.cfg.d/fault").write_text("pre-invoke=false\n")
    site.play("site.yml", succeeds=False)
    assert upgraded() == [False, False, False]
    standby.path("/etc/dpkg/dpkg.cfg.d/fault").unlink()
    owner.path("/etc/dpkg/dpkg.cfg.d/fault").write_text("pre-invoke=false\n")
    site.play("site.yml", succeeds=False)
    assert (upgraded(), owner.unit_property("redis", "MainPID")) == ([False, True, True], pid)


def package_versions(site: Site) -> list[str]:
    query = ("dpkg-query", "--show", "--showformat=${Version}", "kagemusha")
    return [".".join(box.run(*query).split(".")[:2]) for box in site.boxes.values()]


def install(site: Site, packages: Path) -> None:
    """Install the package from a build directory on every host, and start Redis on db-01."""
    shutil.copyfile(next(packages.glob("*.deb")), site.folder / "disk/kagemusha.deb")
    for box in site.boxes.values():
        box.run("dpkg", "--install", "/mnt/disk/kagemusha.deb")
    site.boxes["db-01"].run("systemctl", "start", "redis")


def form_without_ansible(site: Site, packages: Path | None = None) -> None:
    """Run Redis on db-01 with CONFIG, which the role could also have done, but more slowly."""
    install(site, packages or build_cache.current())
    owner = site.boxes["db-01"]
    owner.run("systemctl", "stop", "redis")
    addresses = "".join(f'{node} = "{address}"\n' for node, address in ADDRESSES.items())
    text = re.sub(r"(?s){% for.*endfor %}\n", addresses, CONFIG)
    owner.path(CONFIG_FILE).write_text(text)
    owner.run("kage", "keygen")
    for box in list(site.boxes.values())[1:]:
        for file in (CONFIG_FILE, "/etc/kagemusha/cluster.key"):
            shutil.copy(owner.path(file), box.path(file))
    for box in site.boxes.values():
        box.run("systemctl", "enable", "--now", "kagemusha")
    wait_until(lambda: owner.unit_property("redis", "ActiveState") == "active", TIMEOUT_S, "Redis runs", 0.5)


def has_left(site: Site, node: str) -> bool:
    """Return whether the node's update has begun, which follows its `kage leave`."""
    return (site.folder / "disk" / f"updating-{node}").exists()


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_killed_setup_continues_and_a_changed_check_keeps_tuned_settings(site: Site) -> None:
    owner, standby, _ = site.boxes.values()
    redis = {**REDIS, "options": {**OPTIONS, "vip": VIP, "route": False}}
    variables = {"kagemusha_watchdog": False, "kagemusha_init_options": [], "kagemusha_package": ""}
    site.set_variables(kagemusha_applications=[redis], **variables)
    install(site, build_cache.current())
    pid = owner.unit_property("redis", "MainPID")

    site.play("site.yml", DOWNTIME, killed_when=owner.path(CONFIG_FILE).exists)
    assert not standby.path(CONFIG_FILE).exists()
    site.play("site.yml", DOWNTIME, killed_when=standby.path("/etc/systemd/system/redis.service.d").exists)
    assert "redis is healthy on db-01" in site.play("site.yml", "-v", DOWNTIME)

    tuned = re.sub("(?m)^(health-check = .*) }", r'\1, interval = "3s" }', owner.run("cat", CONFIG_FILE))
    owner.path("/tmp/tuned.toml").write_text(tuned + "\n")
    owner.run("kage", "config", "apply", "/tmp/tuned.toml")
    redis["options"] |= {"check": "tcp://127.0.0.2:6379", "vip": "10.1.0.11"}
    site.set_variables(kagemusha_applications=[redis], **variables)
    assert "the option vip was not applied" in " ".join(site.play("site.yml").split())
    table = tomllib.loads(standby.run("cat", CONFIG_FILE))["hierarchy"]["redis"]["resource"]["redis-service"]
    assert table["health-check"] == {"check": "tcp", "address": "127.0.0.2", "port": 6379, "interval": "3s"}
    assert owner.unit_property("redis", "MainPID") == pid


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_killed_patch_continues_and_reboots_no_node_while_a_voter_is_down(site: Site) -> None:
    owner, standby, witness = site.boxes.values()
    form_without_ansible(site)
    pid = owner.unit_property("redis", "MainPID")
    site.publish(2, f"{REBOOT}; touch /mnt/disk/updating-$(hostname)")

    site.play(PATCH, "--limit=db-*", killed_when=lambda: has_left(site, "db-02"))
    standby.run("dpkg", "--configure", "--pending")
    witness.run("systemctl", "stop", "kagemusha")
    output = site.play(PATCH, "--limit=db-02", "-e", "kagemusha_timeout=0", succeeds=False)
    assert ("witness is not reachable" in output, DEGRADED.partition("=")[2] in output) == (True, True)
    assert (site.reboots, owner.unit_property("redis", "MainPID")) == ([], pid)
    witness.run("systemctl", "start", "kagemusha")

    site.play(PATCH, "--limit=db-*", killed_when=lambda: not owner.is_running)
    site.boot("db-01")
    assert standby.unit_property("redis", "ActiveState") == "active"
    site.play(PATCH, "--limit=db-*")
    assert (site.reboots, versions(site)[:2], ownership(site)[0]) == (["db-02"], ["2", "2"], "db-02")


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_killed_upgrade_of_the_previous_release_continues(site: Site) -> None:
    owner, standby, _ = site.boxes.values()
    install(site, build_cache.released(PREVIOUS_RELEASE))
    site.set_variables(kagemusha_watchdog=False, kagemusha_applications=[REDIS], kagemusha_init_options=[])
    site.play("site.yml", DOWNTIME, "--extra-vars=kagemusha_package=")
    pid = owner.unit_property("redis", "MainPID")
    assert package_versions(site) == [PREVIOUS_VERSION] * 3

    def is_half_upgraded() -> bool:
        is_paused = standby.path("/run/kagemusha.was-running").exists()
        return is_paused and standby.unit_property("kagemusha", "ActiveState") == "inactive"

    site.play("site.yml", killed_when=is_half_upgraded)
    output = site.play("site.yml", "--limit=db-01", "-e", "kagemusha_timeout=2", succeeds=False)
    assert ("db-02 is not reachable" in output, package_versions(site)[0]) == (True, PREVIOUS_VERSION)
    site.play("site.yml")
    assert PREVIOUS_VERSION not in package_versions(site)
    assert changed_hosts(site.play("site.yml")) == set()
    assert owner.unit_property("redis", "MainPID") == pid


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_older_cluster_is_upgraded_only_with_all_agents_stopped(site: Site) -> None:
    owner, standby, witness = site.boxes.values()
    form_without_ansible(site, build_cache.released("439d0f86"))
    site.set_variables(kagemusha_applications=[])
    pid = owner.unit_property("redis", "MainPID")

    assert "cannot work beside an agent that is older than 0.8.0" in site.play("site.yml", succeeds=False)
    standby.run("systemctl", "stop", "kagemusha")
    output = site.play("site.yml", "--limit=db-02", DEGRADED, succeeds=False)
    assert "cannot work beside the agents on db-01" in output
    assert package_versions(site) == ["0.6"] * 3

    for box in (owner, witness):
        box.run("systemctl", "stop", "kagemusha")
    site.play("site.yml", DEGRADED)
    assert "0.6" not in package_versions(site)
    assert {box.unit_property("kagemusha", "ActiveState") for box in site.boxes.values()} == {"active"}
    assert owner.unit_property("redis", "MainPID") == pid


@pytest.mark.long
@pytest.mark.parametrize("site", [True], ids=["witness"], indirect=True)
def test_package_that_breaks_a_standby_reaches_the_owner_only_with_the_override(site: Site) -> None:
    owner, _, witness = site.boxes.values()
    form_without_ansible(site)
    before = package_versions(site)[0]
    pids = [owner.unit_property(unit, "MainPID") for unit in ("redis", "kagemusha")]
    site.set_variables(kagemusha_applications=[])
    site.set_package(site.build_package("98.0.0", is_broken=True))
    (site.controller.folder / "serial.yml").write_text(PLAYBOOK + "  serial: 1\n")

    for playbook in ("serial.yml", "site.yml"):
        assert "the agent failed to start" in site.play(playbook, succeeds=False)
    assert package_versions(site) == [before, "98.0", before]
    assert [owner.unit_property(unit, "MainPID") for unit in ("redis", "kagemusha")] == pids

    site.set_package(site.build_package("99.0.0"))
    owner.run("systemctl", "stop", "kagemusha")
    output = site.play("site.yml", "--limit=db-01", "-e", "kagemusha_timeout=0", succeeds=False)
    assert "db-01 may still run its services" in output
    witness.run("systemctl", "stop", "kagemusha")
    assert "No agent responds" in site.play("site.yml", "--limit=db-01", succeeds=False)
    site.play("site.yml", "--limit=db-01", DEGRADED)
    assert (package_versions(site)[0], owner.unit_property("redis", "MainPID")) == ("99.0", pids[0])
    assert owner.unit_property("kagemusha", "ActiveState") == "active"
