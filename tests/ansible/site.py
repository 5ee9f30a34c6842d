"""Bare hosts in systemd containers, and a controller that runs playbooks on them.

The hosts are instances of a fake AWS account. Redis keeps its data on a disk that they share, because a
container cannot have a mirror. Their only repository has the package `patch-test`, in the version that a test
has published.
"""

import json
import platform
import re
import shutil
import signal
import subprocess
import textwrap
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import IPv4Interface
from pathlib import Path

import psutil

from packages.deb import build_deb
from packages.target import BuildTarget
from tests.ansible.controller import TIMEOUT_S, Controller
from tests.aws_server import REGION
from tests.machines import cloud
from tests.machines.machine import PROJECT, Machine, wait_until
from tests.machines.network import Device, Network
from tests.machines.reference import KAGE
from tests.packaging import build_cache
from tests.systemd.systemd_container import SystemdContainer
from tests.systemd.test_guided_setup import DROP_INS, GUARD

VIP = "10.1.0.10"
ADDRESSES = {"db-01": "10.0.3.4", "db-02": "10.0.6.4", "witness": "10.0.9.4"}
GUIDE = (PROJECT / "docs/how-to/ansible.md").read_text()
INVENTORY, PLAYBOOK = map(textwrap.dedent, re.findall(r"```yaml\n(.*?) *```", GUIDE, re.DOTALL))
FILES = {
    **{f"etc/systemd/system/{unit}.d/test.conf": text for unit, text in DROP_INS.items()},
    "usr/local/lib/guard": GUARD,
    # The package redis-tools contains the server under this name.
    "etc/systemd/system/redis.service": "[Service]\nExecStart=@/usr/bin/redis-check-rdb redis-server "
    "--dir /mnt/disk --appendonly yes --appendfsync always --protected-mode no\n",
    "etc/apt/apt.conf.d/99test": 'Dir::Etc::SourceList "test.list"; Dir::Etc::SourceParts "-";\n',
    "etc/apt/test.list": "deb [trusted=yes] copy:/mnt/disk/repository ./\n",
    "etc/dpkg/dpkg.cfg.d/test": "force-unsafe-io\n",
}
# This replaces the SSH client. Its last two arguments are the address and the command.
SSH = """#!/bin/bash
read -r pid <"${0%/*}/${@: -2:1}.pid" || exit 255
env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root nsenter --target="$pid" --all --wd=/ sh -c "${@: -1}"
code=$?
test -e "/proc/$pid/ns/pid" && exit $code || exit 255
"""
SETTINGS = """[defaults]
remote_user = root
interpreter_python = /usr/bin/python3
internal_poll_interval = 0.01
[ssh_connection]
ssh_executable = {ssh}
ssh_args =
pipelining = true
transfer_method = piped
"""
PUBLISH = """mkdir -p /mnt/disk/repository /tmp/patch/DEBIAN; cd /mnt/disk/repository
printf '%s: %s\\n' Package patch-test Version "$0" Architecture all Maintainer test Description test >Packages
cp Packages /tmp/patch/DEBIAN/control
printf '#!/bin/sh\\n%s\\n' "$1" >/tmp/patch/DEBIAN/postinst; chmod 755 /tmp/patch/DEBIAN/postinst
[ -z "$2" ] || { mkdir -p "/tmp/patch${2%/*}"; echo "$0" >"/tmp/patch$2"; }
dpkg-deb --build /tmp/patch patch.deb
set -- $(stat -c %s patch.deb) $(sha256sum patch.deb)
printf '%s: %s\\n' Filename ./patch.deb Size $1 SHA256 $2 >>Packages
"""


class Site:
    """The hosts and their controller. A site with a witness is outside AWS."""

    def __init__(self, folder: Path, *, has_witness: bool) -> None:
        self.folder, self._has_witness = folder, has_witness
        self.controller = Controller(folder / "controller")
        self.vpc, self._cloud = Machine("vpc", folder / "logs"), cloud.Cloud(folder / "aws.sock")
        self.boxes = dict[str, SystemdContainer]()
        self.reboots = list[str]()

    def start(self) -> None:
        """Prepare the controller and the account, and boot the hosts."""
        self._prepare_controller()
        self.vpc.boot()
        self._network = Network(self.vpc, (cloud.ADDRESS,))
        macs = {name: f"02:00:00:00:00:0{number}" for number, name in enumerate(ADDRESSES, start=1)}
        if not self._has_witness:
            self._cloud.start(self.vpc, "new")
            macs = {node.name: node.interfaces[0].mac for node in self._cloud.world().nodes}
            env = {"AWS_ENDPOINT_URL": cloud.URL, "AWS_REGION": REGION, **self._cloud.administrator()}
            command = f"aws setup shop --nodes 10.0.3.4,10.0.6.4 --vip {VIP} --yes"
            self.vpc.run(str(KAGE), *command.split(), env=env, timeout_s=TIMEOUT_S)
        for index, (name, mac) in enumerate(macs.items()):
            self._network.add(name, (Device("eth0", IPv4Interface(f"{ADDRESSES[name]}/24"), mac),))
            machine = Machine(name, self.folder / "logs", parent=self.vpc, disk=self.folder / "disk")
            (self.folder / "disk" / name).mkdir(parents=True)
            self.boxes[name] = SystemdContainer(machine, self._tree(name, index), f"/mnt/disk/{name}")
            self.boot(name)
        if not self._has_witness:
            self._cloud.start_routing()
            self._cloud.route_local_traffic(self.vpc, VIP)
        self.publish(1)
        for box in self.boxes.values():
            box.run("dpkg", "--install", "/mnt/disk/repository/patch.deb")

    def stop(self) -> None:
        """Power everything off, even after a partial start."""
        for box in self.boxes.values():
            box.machine.power_off()
        self.vpc.power_off()
        for box in self.boxes.values():
            box.close()
        shutil.rmtree(self.folder / "disk", ignore_errors=True)

    def boot(self, name: str) -> None:
        """Boot a host that is off, and let the controller reach it."""
        box, pid_file = self.boxes[name], self.controller.folder / f"{ADDRESSES[name]}.pid"
        pid_file.unlink(missing_ok=True)
        box.machine.power_off()
        box.machine.boot()
        self._network.plug_in(box.machine)
        box.boot()
        pid_file.write_text(f"{box.init_pid}\n")

    def publish(self, version: int, script: str = "", file: str = "") -> None:
        """Put a version of the package in the repository.

        Its installation writes the version to any `file`, and runs the shell `script`.
        """
        self.boxes["db-01"].run("sh", "-ec", PUBLISH, str(version), script, file)

    def set_variables(self, **variables: object) -> None:
        """Override variables of the guide's inventory."""
        (self.controller.folder / "group_vars/kagemusha.json").write_text(json.dumps(variables))

    def set_package(self, package: Path) -> None:
        """Replace the file that the guide's inventory names as the package."""
        (link := self.controller.folder / "kagemusha.deb").unlink(missing_ok=True)
        link.symlink_to(package)

    def build_package(self, version: str, *, is_broken: bool = False) -> Path:
        """Return the current package under another version. The agent of a broken one does not start."""
        tree = shutil.copytree(build_cache.current() / "tree", self.folder / version, symlinks=True)
        if is_broken:
            (unit,) = tree.glob("**/system/kagemusha.service")
            text = re.sub(r"(?m)^ExecStart=.*", "ExecStart=/bin/false", unit.read_text())
            unit.write_text(re.sub(r"(?m)^RestartSec=.*", "RestartSec=5s", text))
        target = BuildTarget(machine=platform.machine())
        return build_deb(tree, version, target, epoch="0", out=self.folder)

    def play(
        self,
        *arguments: str,
        succeeds: bool = True,
        stays_off: Collection[str] = (),
        killed_when: Callable[[], bool] | None = None,
    ) -> str:
        """Run `ansible-playbook` and return its output. Meanwhile, boot each host that reboots.

        As soon as `killed_when` holds, kill the playbook and the commands that it runs on the hosts.
        """
        controller, log = self.controller, self.folder / "logs/ansible.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                ["ansible-playbook", "-i", "inventory.yml", "-i", "more.ini", *arguments],
                cwd=controller.folder,
                env=controller.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

        def has_ended() -> bool:
            if killed_when and killed_when():
                return True
            for name, box in self.boxes.items():
                if not box.is_running and name not in stays_off:
                    self.reboots.append(name)
                    self.boot(name)
            return process.poll() is not None

        try:
            wait_until(has_ended, TIMEOUT_S, "the playbook has ended", 0.2)
        finally:
            for member in _list_family(process):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            process.wait()
            print(f"$ ansible-playbook {' '.join(arguments)}\n{log.read_text()[-20_000:]}", flush=True)
        if killed_when:
            assert process.returncode == -signal.SIGKILL
        else:
            assert (process.returncode == 0) == succeeds
        return log.read_text()

    def _prepare_controller(self) -> None:
        folder, (package,) = self.controller.folder, build_cache.current().glob("*.deb")
        self.controller.install_archive()
        witness = f"witness ansible_host={ADDRESSES['witness']} kagemusha_witness=true"
        (folder / "group_vars").mkdir()
        self.set_package(package)
        for name, text in {
            "ssh": SSH,
            "ansible.cfg": SETTINGS.format(ssh=folder / "ssh"),
            "inventory.yml": INVENTORY,
            "more.ini": f"[kagemusha]\n{witness if self._has_witness else ''}\n",
            "site.yml": PLAYBOOK,
        }.items():
            (folder / name).write_text(text)
        (folder / "ssh").chmod(0o755)

    def _tree(self, name: str, index: int) -> Path:
        # Nothing listens on port 9 of the container's own loopback interface.
        metadata = "http://127.0.0.1:9" if self._has_witness else cloud.metadata_url(index)
        environment = f"AWS_ENDPOINT_URL={cloud.URL}\nAWS_EC2_METADATA_SERVICE_ENDPOINT={metadata}\n"
        tree = self.folder / f"{name}.tree"
        for path, text in {**FILES, "etc/hostname": name, "etc/kagemusha/environment": environment}.items():
            (tree / path).parent.mkdir(parents=True, exist_ok=True)
            (tree / path).write_text(text)
        (tree / "usr/local/lib/guard").chmod(0o755)
        return tree


def _list_family(process: subprocess.Popen[bytes]) -> list[psutil.Process]:
    """Return a running process and its descendants. Ansible's workers have sessions of their own."""
    if process.poll() is not None:
        return []
    parent = psutil.Process(process.pid)
    return [parent, *parent.children(recursive=True)]


def changed_hosts(output: str) -> set[str]:
    """Return the hosts for which the recap of a playbook counts a change."""
    counts = dict(re.findall(r"(?m)^(\S+) +: ok=\d+ +changed=(\d+)", output))
    assert counts
    return {host for host, count in counts.items() if int(count)}
