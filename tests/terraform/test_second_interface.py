"""Tests that the first boot configures a node's second interface, with real systemd-networkd and
NetworkManager.
"""

from collections.abc import Iterator
from pathlib import Path
from string import Template

import pytest

from tests.machines.machine import PROJECT
from tests.packaging.scratch import ScratchRoot
from tests.support.capabilities import MOUNTS, require
from tests.terraform.bare import make_tree

pytestmark = pytest.mark.long

FILES = PROJECT / "terraform/modules/node/files"
ADDRESS = "10.0.12.4"
SECOND = {"mac": "02:00:00:00:00:01", "address": ADDRESS, "prefix": "24", "router": "10.0.12.1"}
USER_DATA_FILES = {  # The path and mode of each file that the user data writes.
    "network": ("/etc/systemd/network/05-kagemusha-second.network", "644"),
    "nmconnection": ("/etc/NetworkManager/system-connections/kagemusha-second.nmconnection", "600"),
}
INTERFACES = """
for each in 0 1; do
    ip link add eth$each address 02:00:00:00:00:0$each type veth peer name switch$each
    ip link set switch$each up
done
"""
# As in a stock image, the daemons configure DHCP on the interfaces. No DHCP server responds in this test.
START = """
mount -t sysfs -o ro sysfs /sys # as in a container: nobody asks udev
echo 0123456789abcdef0123456789abcdef >/etc/machine-id
mkdir -p /run/dbus
dbus-daemon --system --fork
"""
DAEMONS = {
    "systemd-networkd": """
mkdir -p /run/systemd/netif/links /run/systemd/netif/leases
chown -R systemd-network /run/systemd/netif
printf '[Match]\\nName=eth*\\n[Network]\\nDHCP=yes\\n' >/etc/systemd/network/10-all.network
/usr/lib/systemd/systemd-networkd >/tmp/networkd.log 2>&1 &
until grep -q NETWORK_FILE /run/systemd/netif/links/*; do sleep 0.1; done
""",
    "NetworkManager": """
printf '[keyfile]\\nunmanaged-devices=interface-name:switch*\\n' >/etc/NetworkManager/conf.d/tests.conf
cat >/etc/NetworkManager/system-connections/cloud-init-eth1.nmconnection <<'END'
[connection]
id=cloud-init eth1
type=ethernet
interface-name=eth1
autoconnect-priority=120
[ipv4]
method=auto
END
chmod 600 /etc/NetworkManager/system-connections/*
NetworkManager
until nmcli --get-values GENERAL.CONNECTION device show eth1 | grep -q cloud-init; do sleep 0.1; done
""",
}
SET_UP = """
cd /tmp
python3 -c 'import kagemusha_first_boot as it; it.set_up_network()'
"""
ROUTE_LOOKUP = f"ip route get 10.0.14.4 from {ADDRESS}"


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a Debian image that has both network daemons."""
    require(MOUNTS)
    made = tmp_path_factory.mktemp("network") / "root"
    make_tree("bookworm", made, "python3,iproute2,dbus,systemd,network-manager")
    return made


@pytest.fixture(params=DAEMONS)
def node(request: pytest.FixtureRequest, image: Path, tmp_path: Path) -> Iterator[ScratchRoot]:
    """Yield a node with two interfaces, which one of the daemons has configured as in a stock image."""
    with ScratchRoot(tmp_path, image) as root:
        root.machine.run("sh", "-ec", INTERFACES)
        root.run(f"{START}{DAEMONS[request.param]}")
        root.copy_in(FILES / "kagemusha_first_boot.py")
        for kind, (path, mode) in USER_DATA_FILES.items():
            content = Template((FILES / f"second.{kind}.tftpl").read_text()).substitute(SECOND)
            root.run('printf %s "$2" >"$1"; chmod "$3" "$1"', path, content, mode)
        yield root


def test_traffic_from_second_address_is_routed_through_second_interface(node: ScratchRoot) -> None:
    node.run(f"! {ROUTE_LOOKUP}")
    node.run(SET_UP)
    led = f"timeout 20 sh -c 'until {ROUTE_LOOKUP} 2>/dev/null; do sleep 0.1; done'"
    assert "via 10.0.12.1 dev eth1 table 2" in node.run(led)
    node.run("ip address add 10.1.0.20/32 dev eth1")
    before = node.run("ip -4 address show dev eth1; ip rule")
    node.run(SET_UP)  # The first-boot unit repeats this every 30 s while any step fails.
    assert node.run("ip -4 address show dev eth1; ip rule") == before
