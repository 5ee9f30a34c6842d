"""Describes real Debian servers for end-to-end tests: how to configure, query and misconfigure each one.

`python -m tests.cluster.servers` (`make gate`) unpacks nginx and BIND under build/servers. The packages
are never installed, so none of their services can start on the host.
"""

import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from recovery_kits.linux.users import as_user
from tests.machines.machine import PROJECT

TREE = PROJECT / "build/servers"
PACKAGES = ("nginx", "bind9", "bind9-host")
SERVER_DIR = "/mnt/DIR1/server"  # On the protected filesystem.
POSTGRESQL = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/15/bin"))
FETCH = """
mkdir -p "$1/debs/partial"
apt-get -y -qq -o Dir::Cache::archives="$1/debs" -o Debug::NoLocking=1 --no-install-recommends \\
    --download-only --reinstall install $2
for each in "$1"/debs/*.deb; do dpkg-deb -x "$each" "$1"; done
rm -r "$1/debs"
"""
# Overlays the unpacked packages on /etc, /usr and /var. Later writes to these do not reach the host.
OVERLAY_SCRIPT = """
for each in etc usr var; do
    below=/$each
    [ ! -d "$1/$each" ] || below=$1/$each:/$each
    above=/run/layers/$each
    mkdir -p "$above/upper" "$above/work"
    mount -t overlay -o "lowerdir=$below,upperdir=$above/upper,workdir=$above/work" layer "/$each"
done
mount -t tmpfs tmpfs /dev/shm # a PostgreSQL that is killed leaves files there
"""


@dataclass(frozen=True, kw_only=True)
class Server:
    """A server under test. The word "PLACE" in its texts is replaced with the server's directory."""

    table: Mapping[str, Any]  # The resource's table in cluster.toml.
    user: str
    config: str  # Path of the configuration file, relative to the server's directory.
    text: str  # Contents of the configuration file.
    query_command: str  # Client command that queries the server through the virtual IP address.
    invalid_line: str  # Configuration line that prevents the server from starting.
    expected_error: str  # Error text that the invalid line is expected to put in the failover reason.
    process: str  # Name of the server's processes.
    hold_command: Sequence[str] = ()  # Database client command that keeps a connection open.
    init_command: Sequence[str] = ()  # Command that initializes the data. It runs as `user`.
    files: Mapping[str, str] = field(default_factory=dict)
    links: Mapping[str, str] = field(default_factory=dict)
    run_dir: str = ""  # Directory under /run that the package would create at boot.


def ocf(agent: str, **parameters: str) -> Mapping[str, Any]:
    """Return the table of a resource that uses the given OCF resource agent."""
    return {"kit": "ocf", "agent": f"heartbeat:{agent}", "parameters": parameters}


SERVERS = {
    "nginx": Server(
        table=ocf("nginx", httpd="/usr/sbin/nginx", configfile=f"{SERVER_DIR}/nginx.conf"),
        user="root",
        config="nginx.conf",
        text="""
pid /run/nginx.pid;
error_log PLACE/error.log;
events {}
http { access_log off; server { listen 80; location / { return 200 "it serves"; } } }
""",
        query_command="curl --silent --fail --max-time 2 http://10.1.0.10/",
        invalid_line="nonsense on;",
        expected_error='unknown directive "nonsense"',
        process="nginx",
    ),
    "apache": Server(
        table=ocf("apache", httpd="/usr/sbin/apache2", configfile=f"{SERVER_DIR}/apache.conf")
        | {"timeouts": {"restore": "20s", "recover": "20s"}},
        user="root",
        config="apache.conf",
        text="""
ServerName localhost
Listen 80
DefaultRuntimeDir PLACE
PidFile /run/apache2.pid
ErrorLog PLACE/error.log
DocumentRoot PLACE
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule status_module /usr/lib/apache2/modules/mod_status.so
<Location /server-status>
SetHandler server-status
</Location>
""",
        files={"page": "it serves"},
        query_command="curl --silent --fail --max-time 2 http://10.1.0.10/page",
        invalid_line="Nonsense on",
        expected_error="Invalid command 'Nonsense'",
        process="apache2",
    ),
    "redis": Server(
        table=ocf(
            "redis",
            bin=f"{SERVER_DIR}/redis-server",
            config=f"{SERVER_DIR}/redis.conf",
            user="nobody",
            rundir="/run/redis",
        )
        | {"timeouts": {"restore": "20s", "recover": "20s"}},
        user="nobody",
        config="redis.conf",
        text="""
bind 0.0.0.0
protected-mode no
dir PLACE
pidfile /run/redis/redis-server.pid
daemonize yes
""",
        query_command="redis-cli -h 10.1.0.10 INCR asked",
        invalid_line="nonsense on",
        expected_error="Bad directive or wrong number of arguments",
        process="redis-server",
        links={"redis-server": "/usr/bin/redis-check-rdb"},  # One binary with several names.
        run_dir="redis",
    ),
    "named": Server(
        table=ocf("named", named_user="nobody", named_config=f"{SERVER_DIR}/named.conf"),
        user="nobody",
        config="named.conf",
        text="""
options { directory "PLACE"; pid-file "/run/named/named.pid"; listen-on { any; }; recursion no; };
zone "localhost" { type primary; file "/etc/bind/db.local"; };
""",
        query_command="host -W 2 localhost 10.1.0.10",
        invalid_line="nonsense;",
        expected_error="named failed to start",  # named logs the details only to syslog.
        process="named",
        run_dir="named",
    ),
    "postgresql": Server(
        table={"kit": "postgresql", "data": f"{SERVER_DIR}/data"},
        user="postgres",
        config="data/postgresql.conf",
        text="listen_addresses = '*'\nshared_buffers = 16MB\nmax_connections = 8\n",
        init_command=(f"{POSTGRESQL}/initdb", "--auth=trust", "--no-sync", "--pgdata=PLACE/data"),
        files={"data/pg_hba.conf": "local all all trust\nhost all all 10.0.0.0/8 trust\n"},
        query_command="psql -h 10.1.0.10 -U postgres -XAtc 'CREATE TABLE asked ()' -c 'DROP TABLE asked'",
        invalid_line="shared_buffers = lots",
        expected_error='invalid value for parameter "shared_buffers": "lots"',
        process="postgres",
        hold_command=("psql", "-h", "10.1.0.10", "-U", "postgres", "-XAtc", "SELECT pg_sleep(600)"),
    ),
    "mariadb": Server(
        table={"kit": "mariadb", "data": f"{SERVER_DIR}/data"},
        user="nobody",
        config="data/my.cnf",
        text="""[mariadbd]
innodb-log-file-size = 16M
innodb-buffer-pool-size = 32M
skip-grant-tables
bind-address = 0.0.0.0
skip-name-resolve
max-connections = 10
""",
        init_command=(
            "mariadb-install-db",
            "--no-defaults",
            "--skip-test-db",
            "--innodb-log-file-size=16M",
            "--datadir=PLACE/data",
        ),
        query_command="mariadb --no-defaults --host=10.1.0.10 -e 'SELECT 1'",
        invalid_line="no-such-thing = 1",
        expected_error="unknown variable 'no-such-thing=1'",
        process="mariadbd",
        hold_command=("mariadb", "--no-defaults", "--host=10.1.0.10", "-e", "SELECT sleep(600)"),
    ),
}


def prepare(server: Server, *folders: Path) -> None:
    """Create the server's data and configuration in each of `folders`, which the nodes see as SERVER_DIR."""
    with TemporaryDirectory(prefix="kage-server-") as made:
        folder = Path(made)
        folder.chmod(0o755)
        shutil.chown(folder, server.user)
        if server.init_command:
            argv = [argument.replace("PLACE", made) for argument in server.init_command]
            subprocess.run(
                [*as_user(server.user), *argv], check=True, capture_output=True, timeout=120, cwd="/"
            )
        for name, text in {server.config: server.text, **server.files}.items():
            with (folder / name).open("a" if name == server.config else "w") as file:
                file.write(text.replace("PLACE", SERVER_DIR))
            shutil.chown(folder / name, server.user)
        for name, target in server.links.items():
            (folder / name).symlink_to(target)
        for destination in folders:
            subprocess.run(["cp", "-a", made, destination], check=True, timeout=60)


def fetch() -> None:
    """Download and unpack PACKAGES, unless they are already unpacked."""
    if not (TREE / "usr/sbin/nginx").exists():
        partial = TREE.with_name("servers.half")
        shutil.rmtree(partial, ignore_errors=True)
        argv = ("sh", "-euc", FETCH, "fetch", str(partial), " ".join(PACKAGES))
        subprocess.run(argv, check=True, timeout=600, env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"})
        partial.rename(TREE)


if __name__ == "__main__":
    fetch()
