"""Installs the application on the hosts, and protects it with the README's commands."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab.instances import DISK
from tests.machines.machine import wait_until
from tests.machines.reference import CLIENTS, KAGE, NODES, VIRTUAL_ADDRESS, environment
from tests.soak.hosts import PACKAGE, TIMEOUT_S, Hosts
from tests.systemd.test_guarded_units import DATABASE

CLUSTER, SERVICE, PORT = "shop", "groupware", 8000
ADDRESSES = {"db-01": "10.0.3.4", "db-02": "10.0.6.4"}
MAX_REPETITIONS = 3
WEBHOOK = (CLIENTS[1], 8443)
SETTINGS, DATABASE_PACKAGE = f"/etc/default/{SERVICE}", "/opt/upgrade.deb"
INSTALL = f"dpkg --force-unsafe-io --install {PACKAGE}; sync --file-system /"
CHECK = f"--check http://:{PORT}/"
PROTECT = f"protect {SERVICE} postgresql --data /var/lib/{SERVICE} --mirror {DISK} {CHECK} --yes"
WHOLE_APPLICATION = (
    f"[Unit]\nRequires=postgresql.service\n[Service]\nEnvironment=LEDGER=/var/lib/{SERVICE}/ledger"
)
# The slow stop leaves time to interrupt a command.
UNIT = f"""[Unit]
After=postgresql.service {DATABASE}
[Service]
User={SERVICE}
StateDirectory={SERVICE}
EnvironmentFile={SETTINGS}
ExecStart=/usr/bin/python3 -IS /usr/local/bin/{SERVICE}
ExecStopPost=/bin/sleep 1
[Install]
WantedBy=multi-user.target
"""
FILES = {
    f"/usr/local/bin/{SERVICE}": Path(__file__).with_name("application.py").read_text(),
    SETTINGS: "LISTEN=0.0.0.0",
    "/opt/upgrade/DEBIAN/control": "Package: upgrade\nVersion: 1\nArchitecture: all\nMaintainer: test\n"
    "Description: Stops and starts the database, as its own package does",
    "/opt/upgrade/DEBIAN/preinst": f"#!/bin/sh\nsystemctl stop {DATABASE}",
    "/opt/upgrade/DEBIAN/postinst": f"#!/bin/sh\nsleep 3\nsystemctl start {DATABASE}",
}
PREPARE = f"""
chmod +x /opt/upgrade/DEBIAN/*inst
dpkg-deb --build /opt/upgrade
useradd --system --uid 800 --no-user-group --gid nogroup {SERVICE}
systemctl enable postgresql {SERVICE}
systemctl start postgresql {DATABASE}
runuser -u postgres -- psql -c 'CREATE USER {SERVICE}' -c 'CREATE DATABASE {SERVICE} OWNER {SERVICE}'
runuser -u {SERVICE} -- psql -c 'CREATE TABLE numbers (number INT)'
systemctl start {SERVICE}
{INSTALL}
echo SSL_CERT_FILE=/etc/pager.pem >/etc/kagemusha/environment
"""
DESTINATION = f'[notify.pager]\nkind = "webhook"\nurl = "https://{WEBHOOK[0]}:{WEBHOOK[1]}/0"\n'


def deploy(hosts: Hosts, certificate: str, *, dead_after_s: int | None) -> None:
    """Form the cluster, add a webhook with the given certificate, and protect the application."""
    unit = UNIT + WHOLE_APPLICATION
    files = FILES | {f"/etc/systemd/system/{SERVICE}.service": unit, "/etc/pager.pem": certificate}

    def install(node: str) -> None:
        for path, text in files.items():
            hosts.create_file(node, path, f"{text}\n")
        hosts.require(node, PREPARE)

    with ThreadPoolExecutor() as pool:
        list(pool.map(install, NODES))
    print("The packages are installed.", flush=True)
    _form_cluster(hosts)
    destination = DESTINATION + 'notices = ["incident"]'
    timing = f'/^preset/a dead_after = "{dead_after_s}s"' if dead_after_s else ""
    edit = f"(sed '{timing}' /etc/kagemusha/cluster.toml; echo '{destination}') >/root/new.toml"
    hosts.require("db-01", edit)
    _complete(hosts, "db-01", "kage config apply /root/new.toml")
    print("The cluster is formed.", flush=True)
    _complete(hosts, "db-01", f"{hosts.guided_kage} {PROTECT} --timeout {TIMEOUT_S:.0f}s")
    for node in NODES:
        hosts.require(node, "sync --file-system /")


def _complete(hosts: Hosts, node: str, command: str) -> str:
    """Run a command that resumes when it is repeated, because a busy host can make it time out."""
    for _ in range(MAX_REPETITIONS):
        code, output = hosts.run(node, command)
        if code == 0:
            return output
        print(f"{node}$ {command}\n{output}\nThe command is repeated.", flush=True)
    return hosts.require(node, command)


def _form_cluster(hosts: Hosts) -> None:
    options = f"{CLUSTER} --vip {VIRTUAL_ADDRESS} --yes"
    output = _complete(
        hosts, "db-01", f"kage init {options} --peer {ADDRESSES['db-02']} {hosts.init_options}"
    )
    (invitation,) = re.findall(r"Invitation: (.*)", output)
    setup = f"aws setup {options} --nodes {','.join(ADDRESSES.values())}"
    credentials = environment("db-01") | hosts.cloud.administrator()
    hosts.vpc.run(KAGE, *setup.split(), env=credentials, timeout_s=TIMEOUT_S)
    _complete(hosts, "db-02", f"echo '{invitation}' | kage join --yes")
    wait_until(lambda: '"alive"' in hosts.run("db-01", "kage nodes --json")[1], TIMEOUT_S, "both are up", 2)
