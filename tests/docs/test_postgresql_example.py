"""examples/postgresql: what it has people type makes a database, and moves one.

The steps before and after need machines with disks. The database's own are typed to the letter here, on
folders that no other process sees, and the kit starts the result with the example's file.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.page import steps
from tests.machines.machine import PROJECT

pytestmark = pytest.mark.slow

EXAMPLE = PROJECT / "examples/postgresql"
ALONE = ("unshare", "--mount", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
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


def typed(section: str) -> list[str]:
    """The blocks of a section of the page."""
    text = (EXAMPLE / "README.md").read_text().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    found = re.findall(r"^On db-01:\n\n```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found, section
    return found


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for folders of its own")
@pytest.mark.skipif(not Path("/usr/lib/postgresql/15").exists(), reason="the page is for PostgreSQL 15")
@pytest.mark.skipif(Path("/var/lib/kagemusha/state.db").exists(), reason="nothing is tried on a node")
def test_a_new_database_is_made_and_one_moves_in_with_every_row() -> None:
    copy, switch, promote = typed("Or move in")
    (make,) = typed("3. A new database")
    script = [
        SET_UP,
        f"put\n{make}",
        ADOPT,  # as if it had been Debian's all the time
        "ask 'CREATE TABLE kept AS SELECT 1 AS row'",
        f"put\n{copy}",
        "ask 'INSERT INTO kept VALUES (2)'",
        f"echo switch\n{switch}\necho switched",
        promote,
        '"$PYTHON" -m agent.cli.main kit try "$EXAMPLE/cluster.toml" db restore',
        "echo \"kept $(ask 'SELECT sum(row) FROM kept')\"",
    ]
    done = subprocess.run(
        [*ALONE, "bash", "-euc", "\n".join(script)],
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


def test_every_block_of_the_page_says_where_to_type_it() -> None:
    page = (EXAMPLE / "README.md").read_text()
    assert page.count("```sh") == len(steps(page)) > 0
