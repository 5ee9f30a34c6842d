"""The `postgresql` recovery kit, which runs one PostgreSQL server whose data moves with the hierarchy."""

from recovery_kits.postgresql.kit import PostgresqlKit

__all__ = ["PostgresqlKit"]
