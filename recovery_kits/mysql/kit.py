"""The `mysql` recovery kit: runs one MySQL server whose data moves with the hierarchy.

MySQL is started, checked and stopped like MariaDB, so the invariants in recovery_kits/mariadb/kit.py apply.
"""

from collections.abc import Sequence

from recovery_kits.mariadb.installation import MYSQL
from recovery_kits.mariadb.kit import MariadbKit


class MysqlKit(MariadbKit):
    """Runs a MySQL server on a data directory that moves between nodes."""

    kind = "mysql"
    summary = "a MySQL server whose data is on a protected filesystem"
    product, program = MYSQL, MYSQL.name

    def _unit_patterns(self) -> Sequence[str]:
        return "mysql.service", "mysql@*.service", "mysqld.service", "mysqld@*.service", "mariadb.service"
