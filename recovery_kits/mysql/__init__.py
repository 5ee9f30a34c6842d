"""The `mysql` recovery kit, which runs one MySQL server whose data moves with the hierarchy."""

from recovery_kits.mysql.kit import MysqlKit

__all__ = ["MysqlKit"]
