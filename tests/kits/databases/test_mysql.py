"""Tests specific to the `mysql` kit, against MySQL 8.0 and 8.4. CI runs this module."""

import asyncio
import os

import pytest

from agent.core.enums import Health
from recovery_kits.contract import Check, KitError, WorksInPart
from recovery_kits.mariadb import MariadbKit
from tests.kits.databases.servers import Database
from tests.support.output import raises_with_output


def test_committed_rows_survive_crash_despite_stale_lock_file(mysql: Database) -> None:
    mysql.restore()
    mysql.query(f"{mysql.make_table}; INSERT INTO d.t VALUES (7)")
    mysql.crash()
    assert mysql.check() == Check.failed("MySQL is not running")
    (mysql.folder / "run/db.sock.lock").write_text(f"{os.getpid()}\n")  # The PID has been reused.
    mysql.restore()
    assert mysql.query("SELECT n FROM d.t") == "7"
    mysql.remove()
    assert mysql.has_stopped_cleanly()


def test_check_needs_only_account_from_readme_and_says_so(mysql: Database) -> None:
    mysql.restore()
    account = f"'{mysql.user}'@'localhost'"
    mysql.query(f"DROP USER {account}")
    with raises_with_output(WorksInPart, "ERROR ", match=f"allow {account} to log in with socket"):
        mysql.restore()
    command = mysql.client_command(f"CREATE USER {account} IDENTIFIED WITH auth_socket")
    asyncio.run(mysql.run(*command, "--user=root"))
    assert mysql.check() == Check.ok()


def test_validate_reports_setting_from_set_persist(mysql: Database) -> None:
    assert asyncio.run(mysql.kit().validate()) == []
    mysql.restore()
    mysql.query("SET PERSIST sync_binlog = 0")
    (found,) = asyncio.run(mysql.kit().validate())
    assert found.remedy == "set sync-binlog to 1"


def test_mariadb_kit_runs_mysql(mysql: Database) -> None:
    kit = mysql.kit()
    kit = MariadbKit(kit.parameters, kit.tools)
    asyncio.run(kit.restore())
    assert asyncio.run(kit.quick_check()).health is Health.OK


def test_neither_product_is_started_on_data_of_other(mysql: Database, mariadb: Database) -> None:
    with pytest.raises(KitError, match="contains MariaDB data, but this node's server is MySQL"):
        asyncio.run(mariadb.kit(**mysql.parameters).restore())  # type: ignore[arg-type]
    (mysql.data / "my.cnf").write_text("")
    kit = mysql.kit(programs=None)
    with pytest.raises(KitError, match=r'contains MySQL data, .* kit = "mysql"'):
        asyncio.run(MariadbKit(kit.parameters, kit.tools).restore())
