"""Tests that the commands in examples/postgresql/by-hand.md create a database and migrate an existing one.

The other steps of the example need hosts with disks and are not run. The database commands run verbatim in
private namespaces, and the postgresql kit then starts the database with the example's configuration.
"""

import os
import re
import subprocess
import sys

import pytest

from tests.lab.page import steps
from tests.machines.machine import PROJECT
from tests.support.capabilities import MOUNTS, NOT_A_NODE, installed, needs

pytestmark = pytest.mark.slow

EXAMPLE = PROJECT / "examples/postgresql"
UNSHARE_COMMAND = ("unshare", "--mount", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
SET_UP = """
exec 2>&1
mount --make-rprivate /
for each in /etc/postgresql /var/lib/postgresql /var/log/postgresql /run/postgresql; do
    mount -t tmpfs -o mode=755,uid=$(id -u postgres),gid=$(id -g postgres) tmpfs $each
done
mount -t tmpfs tmpfs /mnt
mount -t tmpfs tmpfs /dev/shm
ip link set lo up
ask() { runuser -u postgres -- psql -XAtc "$1"; }
put() { install --directory --owner postgres --group postgres --mode 700 /mnt/data/postgresql; }
pg_dropcluster() { :; } # there is none yet
"""
ADOPT = """
mkdir /var/lib/postgresql/15
mv /mnt/data/postgresql /var/lib/postgresql/15/main
pg_createcluster 15 main --start
"""


def shell_blocks(section: str) -> list[str]:
    """Return the shell blocks that a section of the README runs on db-01."""
    text = (EXAMPLE / "by-hand.md").read_text().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    found = re.findall(r"^On db-01:\n\n```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found, section
    return found


@needs(MOUNTS, installed("/usr/lib/postgresql/15"), NOT_A_NODE)
def test_readme_commands_create_database_and_migrate_all_rows() -> None:
    copy, switch, promote = shell_blocks("Or move in")
    (make,) = shell_blocks("3. A new database")
    script = [
        SET_UP,
        f"put\n{make}",
        ADOPT,  # Turn the new database into an existing Debian cluster, the source of the migration.
        "ask 'CREATE TABLE kept AS SELECT 1 AS row'",
        f"put\n{copy}",
        "ask 'INSERT INTO kept VALUES (2)'",
        f"echo switch\n{switch}\necho switched",
        promote,
        '"$PYTHON" -m agent.cli.main kit try "$EXAMPLE/cluster.toml" db restore',
        "echo \"kept $(ask 'SELECT sum(row) FROM kept')\"",
    ]
    done = subprocess.run(
        [*UNSHARE_COMMAND, "bash", "-euc", "\n".join(script)],
        env={**os.environ, "PYTHON": sys.executable, "EXAMPLE": str(EXAMPLE), "PYTHONPATH": str(PROJECT)},
        cwd="/",
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert done.stdout.partition("switch\n")[2].partition("\nswitched")[0].endswith("t"), done.stdout
    assert done.stdout.endswith("\nkept 3\n")


def test_every_readme_shell_block_names_its_node() -> None:
    page = (EXAMPLE / "by-hand.md").read_text()
    assert page.count("```sh") == len(steps(page)) > 0
