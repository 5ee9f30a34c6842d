"""A host with Debian's firewalld and ufw in namespaces of its own, and a peer without a firewall."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.apps import layers
from tests.machines.machine import PATH, PROJECT
from tests.support.reset_guard import COVER

OWN, PEER = "10.0.3.4", "10.0.3.5"
OWN_V6, PEER_V6 = "fd00::4", "fd00::5"
TIMEOUT_S = 120
# $0 is the layer with the packages, and $1 the checkout. The namespaces end when standard input is closed.
_ENTER = f"""
mount -t tmpfs tmpfs /mnt
cp -a "$0" /mnt/upper
mkdir /mnt/work /mnt/root
mount -t overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work overlay /mnt/root
cd /mnt/root
mount -t proc proc proc
for each in dev run; do mount -t tmpfs tmpfs $each; done
for each in null zero random urandom; do touch dev/$each; mount --bind /dev/$each dev/$each; done
mkdir -p ".$1" run/dbus
mount --rbind "$1" ".$1"
pivot_root . mnt
{COVER}
hostname db-01
touch /run/peer
unshare --net=/run/peer true
ip link add eth0 type veth peer eth0 netns /run/peer
up='ip link set lo up; ip link set eth0 up
ip address add $0/24 dev eth0; ip address add $1/64 dev eth0 nodad'
sh -ec "$up" {OWN} {OWN_V6}
nsenter --net=/run/peer sh -ec "$up" {PEER} {PEER_V6}
printf '#!/bin/sh\\nexec "$@"\\n' >/usr/local/bin/sudo
chmod 755 /usr/local/bin/sudo
dbus-daemon --system --fork
echo ready
read -r _
"""
_ENVIRONMENT = {"PATH": f"{Path(sys.executable).parent}:{PATH}", "AWS_EC2_METADATA_DISABLED": "true"}


class FirewallHost:
    """Runs shell scripts on the host."""

    def __init__(self, pid: int) -> None:
        self._enter = ["nsenter", f"--target={pid}", "--net", "--uts", "--mount", "--pid"]

    def run(self, script: str, *, on_peer: bool = False) -> str:
        """Run a script that must succeed, and return its output."""
        peer = ["nsenter", "--net=/run/peer"] if on_peer else []
        result = subprocess.run(
            [*self._enter, *peer, "bash", "-ec", script],
            env=_ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == 0, f"{script}\n{result.stdout}"
        return result.stdout


@contextmanager
def open_host() -> Iterator[FirewallHost]:
    """Provide the host, on which neither firewall is active yet."""
    (layer,) = layers.install(["firewalld", "ufw"], "", ["db-01"]).values()
    unshare = ["unshare", "--net", "--uts", "--ipc", "--mount", "--pid", "--fork", "--kill-child"]
    argv = [*unshare, "sh", "-ec", _ENTER, str(layer), str(PROJECT)]
    with subprocess.Popen(argv, env=_ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        yield FirewallHost(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()))
