"""The registry of available recovery kits, both built-in and provided by other packages.

A package adds a kit with an entry point in the group `kagemusha.recovery_kits`, named after the kit's `kind`:

    [project.entry-points."kagemusha.recovery_kits"]
    oracle = "our_kits.oracle:OracleKit"

A built-in kit is a subdirectory of this package that contains an `example.toml`. For example, the directory
`elastic_ip` provides the class `ElasticIpKit` for the kind `elastic-ip`.

Kits are imported on first use, so an agent loads only those that it needs. A kit that fails to load is
treated as absent, and the reason is logged and recorded in `KitRegistry.broken`.
"""

import functools
import logging
from collections.abc import Iterator, Mapping
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from types import MappingProxyType
from typing import Any

from recovery_kits.contract import Kit

GROUP = "kagemusha.recovery_kits"
# Built-in kits are discovered by directory, so that a source tree works without being installed.
BUILT_IN = {
    name.replace("_", "-"): f"recovery_kits.{name}:{name.title().replace('_', '')}Kit"
    for name in sorted(example.parent.name for example in Path(__file__).parent.glob("*/example.toml"))
}

_log = logging.getLogger(__name__)


class KitRegistry(Mapping[str, type[Kit[Any]]]):
    """A lazily loaded mapping from kind to kit class. `broken` maps each kind that failed to load to the
    reason.
    """

    def __init__(self, points: Mapping[str, EntryPoint]) -> None:
        self._entry_points = dict(sorted(points.items()))
        self._loaded: dict[str, type[Kit[Any]]] = {}
        self._broken: dict[str, str] = {}
        self.broken = MappingProxyType(self._broken)

    def __getitem__(self, kind: str) -> type[Kit[Any]]:
        """Return the kit class for `kind`, importing it if necessary. Raise KeyError if it is unknown or
        broken.
        """
        if kind not in self._loaded:
            if kind in self._broken:
                raise KeyError(kind)
            self._load(kind, self._entry_points[kind])
        return self._loaded[kind]

    def __iter__(self) -> Iterator[str]:
        """Iterate over all kinds, except those that have failed to load."""
        return (kind for kind in self._entry_points if kind not in self._broken)

    def __len__(self) -> int:
        """Return the number of kinds, excluding those that have failed to load."""
        return len(self._entry_points) - len(self._broken)

    def _load(self, kind: str, point: EntryPoint) -> None:
        try:
            kit = point.load()
            reason = _validate_kit_class(kind, kit)
        except Exception as error:  # noqa: BLE001 (third-party code may raise anything)
            reason = f"{type(error).__name__}: {error}"
        else:
            if reason is None:
                self._loaded[kind] = kit
                return
        self._broken[kind] = f"{point.value}: {reason}"
        _log.warning("cannot load the kit %s: %s", kind, self._broken[kind])
        raise KeyError(kind)


@functools.cache
def kits() -> KitRegistry:
    """Return the registry of all kits. A third-party kit with the same name as a built-in kit is ignored."""
    points = {point.name: point for point in entry_points(group=GROUP)}
    for kind, value in BUILT_IN.items():
        if kind in points and points[kind].value != value:
            _log.warning(
                "ignoring the kit %s from %s: a built-in kit has the same name", kind, points[kind].value
            )
        points[kind] = EntryPoint(kind, value, GROUP)
    return KitRegistry(points)


def _validate_kit_class(kind: str, kit: object) -> str | None:
    """Return the reason why `kit` is not a valid kit class for `kind`, or None if it is valid."""
    if not (isinstance(kit, type) and issubclass(kit, Kit)):
        return "not a subclass of recovery_kits.contract.Kit"
    missing = [name for name in ("kind", "summary", "Parameters") if not hasattr(kit, name)]
    if missing:
        return f"the kit's class does not define {', '.join(missing)}"
    if kit.kind != kind:
        return f"the kit's class has the kind {kit.kind!r}, which differs from the name of its entry point"
    return None
