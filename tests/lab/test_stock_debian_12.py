"""Follows the manual on Debian 12's image for EC2, from a checkout to the end of the application tutorial.

Before the tutorial's last step, the hosts go through what later months bring. Each test continues with the
hosts that the previous one has left. No setting of the product is changed.
"""

import re
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.lab import image
from tests.lab.channel import GuestUnresponsiveError
from tests.lab.lab import NODES
from tests.lab.page import Step, steps
from tests.lab.postgresql_example import OTHER
from tests.lab.stock_image import IMAGES
from tests.lab.stock_instances import REPOSITORY_URL, StockInstances
from tests.lab.stock_operator import CONSENT, Operator
from tests.lab.stock_package import build_package
from tests.lab.test_quickstart import CLIENT
from tests.machines.machine import PROJECT
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

RELEASE = "12"
INSTALLATION = (PROJECT / "docs/how-to/install.md").read_text()
QUICK_START = (PROJECT / "docs/tutorials/quickstart.md").read_text()
TUTORIAL = (PROJECT / "docs/tutorials/application.md").read_text()
USER = "admin"
REBUILD_INITRAMFS = Step(NODES, "update-initramfs -u")
# Records md's arrays as the initramfs has left them, and again just before the agent starts.
RECORD_ARRAYS = """
record() {
    printf '%s\\n' [Unit] "$2" "$3" [Install] "WantedBy=$4" [Service] Type=oneshot RemainAfterExit=yes \\
        "ExecStart=cp /proc/mdstat /run/mdstat.$1" >"/etc/systemd/system/mdstat-$1.service"
}
record initramfs DefaultDependencies=no Before=systemd-udevd.service sysinit.target
record system After=network-online.target Before=kagemusha.service multi-user.target
systemctl enable --no-reload mdstat-initramfs mdstat-system
"""
AS_IN_RELEASE_0_6 = "sed -i '/^ARRAY <ignore>/d' /etc/mdadm/mdadm.conf; ! grep ^ARRAY /etc/mdadm/mdadm.conf"
CREATE_OWN_ARRAY = "mdadm --create /dev/md/own --run --level 1 --force --raid-devices 1 /dev/sdg"
DOCTOR = "kage doctor | cat"  # The command itself fails, because the lab has no time server.
NOTE = "mdadm takes the mirror's disk"
HOTPLUG_S = 60.0  # cloud-init applies the network configuration repeatedly, for about half of this time.


@pytest.fixture(scope="module")
def operator(request: pytest.FixtureRequest) -> Iterator[Operator]:
    """Provide two new instances that have the package in the administrator's home directory."""
    try:
        lab = StockInstances(IMAGES[request.module.RELEASE])
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))
    with lab:
        request.node.stash[LOGS] = lab.log_tails
        package = build_package(lab.stock)
        (lab.published / package.name).symlink_to(package)
        lab.start()
        operator = Operator(lab)
        operator.follow(Step(NODES, f"curl -fsSO {REPOSITORY_URL}/{package.name}"), user=USER)
        yield operator


def quote(page: str, start: str) -> str:
    """Return the only command in the page's prose that starts with the given words."""
    (command,) = set(re.findall(rf"`({re.escape(start)}[^`]*)`", page))
    return str(command)


def list_held_disks(operator: Operator, node: str, stage: str) -> set[str]:
    """Return the attachment names of the volumes that md held at a stage of the current boot."""
    guest = operator.lab.guests[node]
    mdstat = guest.read(f"/run/mdstat.{stage}")
    print(f"{node} after its {stage}:\n{mdstat}", flush=True)
    devices = guest.run("realpath", "--canonicalize-existing", "/dev/sdf", "/dev/sdg").split()
    names = zip(("sdf", "sdg"), devices, strict=True)
    return {name for name, device in names if f" {device.removeprefix('/dev/')}[" in mdstat}


def reboot(operator: Operator, *nodes: str) -> str:
    """Reboot the nodes while a client uploads, and return the owner once it has a standby again."""
    with operator.uploading():
        operator.lab.shut_down(*nodes)
        operator.lab.start(*nodes)
        return operator.wait_protected()


def test_instance_has_the_names_that_ec2_gives(operator: Operator) -> None:
    guest = operator.lab.instances["db-01"]
    link = f"/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{guest.volumes[1].serial}"
    assert guest.run("realpath", link, "/dev/sdf").split() == ["/dev/nvme1n1"] * 2
    assert guest.run("hostname") == "ip-10-0-3-4\n"
    assert "via 10.0.3.1 dev ens5 proto dhcp" in guest.run("ip", "route", "show", "default")
    assert "-cloud-amd64" in operator.type("db-01", "uname -r; cloud-init --version; systemctl --version")


def test_quick_start_forms_cluster(operator: Operator) -> None:
    create, start, install, init, aws_setup, join, *_ = steps(QUICK_START)
    (rename,) = re.findall(r"(?m)^hostnamectl .*", INSTALLATION)
    for node in NODES:
        operator.type(node, rename.replace("db-01", node))
    for step in (create, start, Step(NODES, quote(QUICK_START, "sudo apt update")), install):
        operator.follow(step, user=USER)
    (invitation,) = re.findall(r"(?m)^Invitation: (.+)$", operator.follow(init, user=USER))
    operator.follow(aws_setup)
    output = operator.type(*join.nodes, join.text, user=USER, answers={**CONSENT, " printed: ": invitation})
    assert "This host has joined the cluster shop." in output


def test_quick_start_serves_client_after_power_cut(operator: Operator) -> None:
    lab = operator.lab
    *_, protect, status, request, cut, timeline, again = steps(QUICK_START)
    # The page declines the test, because its power cut follows.
    answers = {r"Test it now.*\] ": "n", **CONSENT}
    output = operator.type(*protect.nodes, protect.text, user=USER, answers=answers)
    assert quote(QUICK_START, "app is healthy") in output
    assert "self-fencing" not in operator.follow(status, user=USER)  # The watchdog and the guardian run.
    assert operator.follow(request) == "db-01\n"

    with suppress(GuestUnresponsiveError):  # The guest may power off before it responds.
        lab.guests["db-01"].run("runuser", "--user", USER, "--", "bash", "-euc", cut.text)
    operator.wait(lambda: not lab.guests["db-01"].on, "db-01 is off")
    assert operator.fetch() == ["db-02"]
    assert "app-route" in operator.follow(timeline, user=USER)
    assert operator.follow(again) == "db-02\n"
    lab.start("db-01")
    assert operator.wait_protected() == "db-02"
    operator.type("db-01", quote(QUICK_START, "sudo kage switchover"), user=USER)
    assert operator.fetch() == ["db-01"]
    operator.type("db-01", quote(QUICK_START, "sudo kage unprotect"), user=USER)


def test_tutorial_protects_application_through_upgrade_and_power_cut(operator: Operator) -> None:
    accounts, application, first, protect, second, upgrade, third, *_ = steps(TUTORIAL)
    operator.follow(Step(NODES, quote(TUTORIAL, "systemctl disable")))
    for step in (accounts, application):
        operator.follow(step)
    # Unlike a reader, this test is faster than the application's start.
    operator.follow(Step(NODES, "timeout 300 sh -c 'until ss -ltn | grep :8000; do sleep 2; done'"))
    operator.follow(first)
    (result,) = re.findall(r"```text\n(.*)\n```", TUTORIAL)
    assert result in operator.follow(protect)
    assert operator.follow(second).split() == ["first", "second"]

    operator.follow(upgrade)
    assert operator.fetch() == ["first", "second"]
    assert operator.wait_protected() == "db-01"
    operator.lab.guests["db-01"].run("sync", timeout_s=600)
    operator.lab.power_cut("db-01")
    assert operator.fetch() == ["first", "second"]
    operator.uploads += operator.follow(third).split()
    assert operator.uploads == ["first", "second", "third"]
    operator.lab.start("db-01")
    assert operator.wait_protected() == "db-02"


def test_rebuilt_initramfs_leaves_the_mirror_to_the_agent_at_each_reboot(operator: Operator) -> None:
    operator.follow(Step(NODES, RECORD_ARRAYS))
    operator.follow(REBUILD_INITRAMFS)
    owner = operator.wait_protected()
    standby = OTHER[owner]
    for nodes, owners in (((standby,), {owner}), ((owner,), {standby}), (NODES, set(NODES))):
        assert reboot(operator, *nodes) in owners
        for node in nodes:
            assert list_held_disks(operator, node, "initramfs") == set()
            assert list_held_disks(operator, node, "system") == set()


def test_second_interface_does_not_disturb_the_service(operator: Operator) -> None:
    owner = operator.wait_protected()
    pings = operator.lab.vpc.spawn(sys.executable, "-c", CLIENT, log="pings.log")
    with operator.uploading() as failures:
        for node, guest in operator.lab.guests.items():
            operator.lab.attach_second_interface(node)
            guest.shell("until [ -e /sys/class/net/ens6 ]; do sleep 1; done; udevadm settle", 300)
        time.sleep(HOTPLUG_S)
        for guest in operator.lab.guests.values():
            guest.shell("while pgrep --full 'hotplug-hoo[k]'; do sleep 5; done", 600)
    pings.stop()
    print(pings.log.read_text(), flush=True)
    # The pipe turns off the colours of Debian 13's `ip`.
    network = operator.type(owner, "(ip -brief address; ip route; journalctl -u kagemusha -n 20) | cat")
    # Debian 12's cloud-init ignores the new interface. That of Debian 13 reconfigures the whole network.
    assert bool(re.search(r"(?m)^ens6 +UP +10\.", network)) == (operator.lab.stock.release != "12")
    assert failures == []
    assert operator.wait_protected() == owner


def test_initramfs_takes_the_mirror_with_the_settings_of_release_0_6(operator: Operator) -> None:
    """This is the negative control. db-01 also gets an array of its own, which has no ARRAY line."""
    operator.type("db-01", CREATE_OWN_ARRAY)
    operator.follow(Step(NODES, AS_IN_RELEASE_0_6))
    operator.follow(REBUILD_INITRAMFS)
    reboot(operator, *NODES)
    assert list_held_disks(operator, "db-01", "initramfs") == {"sdf", "sdg"}
    assert list_held_disks(operator, "db-02", "initramfs") == {"sdf"}


def test_command_of_the_doctors_note_frees_the_mirror_and_keeps_the_hosts_array(operator: Operator) -> None:
    def follow_note(node: str) -> None:
        (command,) = re.findall(rf"(?m)^note: .*{NOTE}.*?: run (.*)", operator.type(node, DOCTOR))
        operator.type(node, command)

    with ThreadPoolExecutor() as pool:
        list(pool.map(follow_note, NODES))
    reboot(operator, *NODES)
    for stage in ("initramfs", "system"):
        assert list_held_disks(operator, "db-01", stage) == {"sdg"}
        assert list_held_disks(operator, "db-02", stage) == set()
    assert "State : clean" in operator.type("db-01", "mdadm --detail /dev/md/own")
    report = operator.follow(Step(NODES, DOCTOR))
    assert report.count("`kage check` found no problems") == len(NODES)
    assert NOTE not in report


def test_tutorial_removes_kagemusha_and_keeps_every_upload(operator: Operator) -> None:
    *_, unprotect, purge = steps(TUTORIAL)
    if operator.wait_protected() != "db-02":  # The tutorial continues where its power cut has left it.
        operator.type("db-02", "kage switchover groupware")
        assert operator.wait_protected() == "db-02"
    for step in (unprotect, purge):
        operator.follow(step)
    operator.lab.shut_down(*NODES)
    operator.lab.start()
    assert set(operator.fetch("http://10.0.6.4:8000/")) >= {"first", "second", "third", *operator.uploads}
    operator.type("db-02", "systemctl is-active cleanup.timer")
    operator.type("db-01", "! systemctl is-active groupware cleanup.timer 'postgresql@*'")
