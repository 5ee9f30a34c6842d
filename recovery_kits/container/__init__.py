"""The `container` recovery kit, which runs one Podman or Docker container."""

from recovery_kits.container.kit import ContainerKit

__all__ = ["ContainerKit"]
