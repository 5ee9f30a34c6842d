"""The base class of recovery kits that only observe something that they do not manage.

Invariants:
- Such a kit starts and stops nothing. "In service" is only a marker file in the agent's runtime directory,
  which a reboot removes.
"""

from pathlib import Path

from recovery_kits.contract import Check, Kit, Thing


class MarkerKit[P](Kit[P]):
    """A kit whose resource is in service on a node while a marker file exists there."""

    brings, looks_at = (), ()
    is_application = False

    @property
    def _marker_file(self) -> Path:
        return self.tools.site.runtime_dir / self.kind / self.tools.tag

    @classmethod
    def can_recover(cls, parameters: P) -> bool:  # noqa: ARG003
        """Return False, because the kit cannot repair what it observes."""
        return False

    @classmethod
    def can_probe_standby(cls, parameters: P) -> bool:  # noqa: ARG003
        """Return False, because only the agent creates the marker file."""
        return False

    @classmethod
    def touches(cls, parameters: P) -> tuple[Thing, ...]:  # noqa: ARG003
        """Return no managed objects, because any number of resources may observe the same thing."""
        return ()

    async def restore(self) -> None:
        """Create the marker file that records that the resource is in service on this node."""
        try:
            self._marker_file.parent.mkdir(parents=True, exist_ok=True)
            self._marker_file.touch()
        except OSError as error:
            raise self.error("restore", f"cannot create the in-service marker file: {error}") from error

    async def remove(self) -> None:
        """Delete the marker file that records that the resource is in service on this node."""
        try:
            self._marker_file.unlink(missing_ok=True)
        except OSError as error:
            raise self.error("remove", f"cannot delete the in-service marker file: {error}") from error

    async def quick_check(self) -> Check:
        """Fail if the marker file is missing."""
        if not self._marker_file.exists():
            return Check.failed("the resource is not in service on this node")
        return Check.ok()
