"""The `mariadb` recovery kit, which runs one MariaDB server whose data moves with the hierarchy."""

from recovery_kits.mariadb.kit import MariadbKit

__all__ = ["MariadbKit"]
