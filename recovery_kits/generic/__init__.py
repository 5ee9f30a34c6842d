"""The `generic` recovery kit, which manages any application through start, stop and check scripts."""

from recovery_kits.generic.kit import GenericKit

__all__ = ["GenericKit"]
