"""Two-node clusters of Debian's keepalived and of Corosync with Pacemaker, for comparison with Kagemusha.

Neither is configured for fencing, so neither resets a host.
"""

import re

from tests.bench.pairs import ADDRESS, APPLICATION, DEVICE, Pair
from tests.machines.lab import NODES, VIRTUAL_ADDRESS
from tests.machines.machine import wait_until

KEEPALIVED = """
global_defs {{
    script_user root
    vrrp_version {version}
}}
track_file steer {{
    file /run/steer
    init_file 0
}}
vrrp_script application {{
    script "{application} status"
    interval 1
}}
vrrp_instance pair {{
    state BACKUP
    interface {device}
    virtual_router_id 51
    priority {priority}
    advert_int {interval}
    track_file {{
        steer weight 1
    }}
    track_script {{
        application
    }}
    virtual_ipaddress {{
        {address}
    }}
}}
"""
COROSYNC = """
totem {{
    version: 2
    cluster_name: pair
    transport: knet
    crypto_cipher: none
    crypto_hash: none
    {totem}
}}
logging {{
    to_stderr: yes
    to_syslog: no
}}
quorum {{
    provider: corosync_votequorum
    two_node: 1
}}
nodelist {{
    node {{
        name: db-01
        nodeid: 1
        ring0_addr: 10.0.3.4
        ring1_addr: 10.0.12.4
    }}
    node {{
        name: db-02
        nodeid: 2
        ring0_addr: 10.0.6.4
        ring1_addr: 10.0.14.4
    }}
}}
"""
# With such a short token timeout, knet's timers must be set explicitly: the derived values make links flap.
FAST_TOTEM = """token: 300
    consensus: 100
    link_mode: active
    interface {
        linknumber: 0
        knet_ping_interval: 200
        knet_ping_timeout: 1000
    }
    interface {
        linknumber: 1
        knet_ping_interval: 200
        knet_ping_timeout: 1000
    }"""
# dc-deadtime only shortens the first start of the cluster.
RESOURCES = """
<cib crm_feature_set="3.0.14" validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="1">
  <configuration>
    <crm_config><cluster_property_set id="options">
      <nvpair id="fencing" name="stonith-enabled" value="false"/>
      <nvpair id="deadtime" name="dc-deadtime" value="2s"/>
    </cluster_property_set></crm_config>
    <nodes/>
    <resources><group id="pair">
      <primitive id="address" class="ocf" provider="heartbeat" type="IPaddr2">
        <instance_attributes id="address-is">
          <nvpair id="ip" name="ip" value="{address}"/>
          <nvpair id="netmask" name="cidr_netmask" value="24"/>
          <nvpair id="nic" name="nic" value="{device}"/>
        </instance_attributes>
        <operations><op id="look" name="monitor" interval="10s" timeout="20s"/></operations>
      </primitive>
      <primitive id="application" class="lsb" type="application">
        <operations><op id="ask" name="monitor" interval="{check_interval}" timeout="20s"/></operations>
      </primitive>
    </group></resources>
    <constraints/>
    <rsc_defaults><meta_attributes id="defaults">
      <nvpair id="stay" name="resource-stickiness" value="100"/>
    </meta_attributes></rsc_defaults>
  </configuration>
  <status/>
</cib>
"""
# Give each Pacemaker node private tmpfs mounts for the directories that it writes, empty after each boot.
PRIVATE_MOUNTS_SCRIPT = """
for place in /etc/corosync /etc/init.d /var/lib/corosync /var/lib/pacemaker /var/log /dev/shm; do
    mount -t tmpfs tmpfs $place
done
chmod 755 /var/lib/pacemaker
install -d -o hacluster -g haclient -m 750 /run/crm /var/log/pacemaker /var/lib/pacemaker/cib \\
    /var/lib/pacemaker/pengine /var/lib/pacemaker/blackbox /var/lib/pacemaker/cores
install -d /run/resource-agents /var/log/corosync
cp /mnt/disk/corosync.conf /etc/corosync/
cp /mnt/disk/application /etc/init.d/
install -o hacluster -g haclient -m 600 /mnt/disk/cib.xml /var/lib/pacemaker/cib/
"""


class Keepalived(Pair):
    """A keepalived cluster. Only the address moves; the application runs on both nodes and is checked every
    second.
    """

    def __init__(self, setting: str, *, version: int, priority: int) -> None:
        super().__init__("keepalived", setting)
        self._text = KEEPALIVED.format(
            version=version,
            priority=priority,
            interval=setting.split()[1],
            application=APPLICATION,
            device=DEVICE,
            address=ADDRESS,
        )

    def start_daemons(self, node: str) -> None:
        """Start the application and then keepalived on `node`."""
        self._write_file(node, "keepalived.conf", self._text, 0o600)
        (self.logs / f"{node}.keepalived.log").unlink(missing_ok=True)
        self.reset_node(node)
        argv = (
            "keepalived",
            "--dont-fork",
            "--log-console",
            "--log-detail",
            "-f",
            "/mnt/disk/keepalived.conf",
        )
        self.machines[node].spawn(*argv, log=f"{node}.keepalived.log")

    def is_ready_for_takeover(self, active: str, standby: str) -> bool:
        """Return whether the logs show the active node in state MASTER and the standby in state BACKUP."""
        states = [
            re.findall(r"Entering (\w+) STATE", (self.logs / f"{node}.keepalived.log").read_text())[-1:]
            for node in (active, standby)
        ]
        return states == [["MASTER"], ["BACKUP"]]

    def move(self, active: str, standby: str) -> None:
        """Lower the VRRP priority of the active node below that of the standby."""
        self.machines[active].run("sh", "-c", "echo -50 >/run/steer")

    def reset_node(self, node: str) -> None:
        """Restore the node's VRRP priority and start the application, which keepalived does not restart."""
        self.machines[node].run("sh", "-ec", f"echo 0 >/run/steer; {APPLICATION} start")


class Pacemaker(Pair):
    """A Pacemaker cluster with one resource group that contains the address and the application."""

    def __init__(self, setting: str, *, totem: str, check_interval: str) -> None:
        super().__init__("Pacemaker", setting)
        self._corosync = COROSYNC.format(totem=totem)
        self._resources = RESOURCES.format(
            address=VIRTUAL_ADDRESS, device=DEVICE, check_interval=check_interval
        )

    def start_daemons(self, node: str) -> None:
        """Start Corosync and then Pacemaker on `node`."""
        self._write_file(node, "corosync.conf", self._corosync, 0o644)
        self._write_file(node, "cib.xml", self._resources, 0o600)
        machine = self.machines[node]
        machine.run("sh", "-ec", PRIVATE_MOUNTS_SCRIPT)
        machine.spawn("corosync", "-f", log=f"{node}.corosync.log")
        wait_until(
            lambda: "Quorate" in machine.run("corosync-quorumtool", "-s", check=False),
            20,
            f"{node}: corosync answers",
            0.2,
        )
        machine.spawn("pacemakerd", log=f"{node}.pacemaker.log", env={"PCMK_logfacility": "none"})

    def is_ready_for_takeover(self, active: str, standby: str) -> bool:
        """Return whether the DC is idle, and both nodes report two online nodes and two started resources."""
        statuses = [
            self.machines[node].run("crm_mon", "-1", "--output-as=xml", check=False)
            for node in (active, standby)
        ]
        online = r'<node name="db-\d+"[^>]* online="true" standby="false"[^>]* pending="false"'
        dc_state = self.machines[active].run("sh", "-c", "crmadmin -S $(crmadmin -D -q)", check=False)
        return "S_IDLE" in dc_state and all(
            len(re.findall(online, status)) == len(NODES) and status.count('role="Started"') == 2
            for status in statuses
        )

    def move(self, active: str, standby: str) -> None:
        """Put the active node into standby mode with `crm_standby`."""
        self.machines[active].run("crm_standby", "-N", active, "-v", "on")

    def reset_node(self, node: str) -> None:
        """Take `node` out of standby mode and clear the resources' fail counts."""
        self.machines[node].run("crm_standby", "-N", node, "-D")
        self.machines[node].run("crm_resource", "--cleanup")
