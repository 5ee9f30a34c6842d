"""Describes the units and directories that `kage protect` adds to a hierarchy, and renders their tables."""

from pathlib import Path
from typing import Any

import msgspec

from agent.api.requests.hosts import Prepare, Revert, UnitState
from agent.guided.hosts.mirror_setup import mount_point
from agent.protect import tables
from agent.protect.inspection.engines import Server


class Unit(msgspec.Struct, frozen=True, kw_only=True):
    """A unit that becomes a resource."""

    name: str
    tag: str
    depends_on: list[str]  # The tags of other units and of existing resources.
    state: UnitState  # On this node, before any change.
    guarded: bool
    jobs: list[str] = []  # The services that the unit triggers or wraps.
    server: Server | None = None  # The database server that the unit runs.
    check: dict[str, Any] | None = None

    def check_keys(self) -> dict[str, object]:
        """Return the keys of a resource that checks the unit as systemd runs it."""
        if self.server is None:
            return {"kit": "systemd", "unit": self.name, "health-check": self.check}
        return {**self.server.resource_keys(Path(self.server.data)), "config": self.server.config}


class Directory(msgspec.Struct, frozen=True, kw_only=True):
    """A directory whose content moves to the mirror."""

    path: str
    copy: str  # The directory on the mirror, which is bind-mounted on `path`.
    tag: str

    def mount_keys(self) -> dict[str, object]:
        """Return the keys of a resource that mounts the copy."""
        return {
            "kit": "filesystem",
            "device": self.copy,
            "mount_point": self.path,
            "type": "none",
            "options": "bind",
        }


class Application(msgspec.Struct, frozen=True, kw_only=True):
    """The part of an application that the hierarchy `name` does not contain yet."""

    name: str
    units: list[Unit] = []  # In start order.
    directories: list[Directory] = []
    compare: list[str] = []  # The configuration files, which must match on every node.
    uses: list[str] = []  # The links to the data, and the settings of the packages that own it.
    notes: list[str] = []
    managed: list[str] = []  # The units and jobs that the cluster already runs, if they get the directories.

    @property
    def unit_names(self) -> list[str]:
        """Return the names of the units in start order."""
        return [unit.name for unit in self.units]

    @property
    def unit_and_job_names(self) -> list[str]:
        """Return the names of the units, and of the services that they trigger or wrap."""
        return [*self.managed, *(name for unit in self.units for name in (unit.name, *unit.jobs))]

    @property
    def paths(self) -> list[str]:
        """Return the directories as the application knows them."""
        return [directory.path for directory in self.directories]

    @property
    def standalone_server(self) -> Server | None:
        """Return the database server that its kit must run without a unit, which is then the only unit."""
        return next((unit.server for unit in self.units if unit.server and not unit.guarded), None)

    def prepare_request(self, *, keeps_running: bool = False) -> Prepare:
        """Return the request that prepares a host for the application."""
        return Prepare(
            hierarchy=self.name,
            units=self.unit_names,
            directories=self.paths,
            enabled=[unit.name for unit in self.units if unit.state.enabled],
            unguarded=[unit.name for unit in self.units if not unit.guarded],
            keeps_running=keeps_running,
        )

    def revert_request(self) -> Revert:
        """Return the request that undoes `prepare_request`."""
        return Revert(hierarchy=self.name, units=self.unit_names, directories=self.paths)

    def mount_tables(self) -> str:
        """Return the tables of the bind mounts."""
        return "".join(
            tables.resource_table(
                self.name,
                directory.tag,
                "Makes the replicated data available at its usual path.",
                {**directory.mount_keys(), "depends_on": [f"{self.name}-filesystem"]},
            )
            for directory in self.directories
        )

    def unit_tables(self) -> str:
        """Return the tables of the units."""
        return "".join(map(self._unit_table, self.units))

    def _unit_table(self, unit: Unit) -> str:
        keys, depends_on = unit.check_keys(), [*(item.tag for item in self.directories), *unit.depends_on]
        comment = "The cluster starts and stops this service, so it must not be enabled on any node."
        if unit.guarded:
            keys |= {"unit": unit.name} if unit.server else {"guard": True}
            comment = "A guard lets this unit start only on the active node."
        elif unit.server:
            keys = unit.server.resource_keys(mount_point(self.name) / "data")
            depends_on = [f"{self.name}-filesystem"]
        return tables.resource_table(self.name, unit.tag, comment, {**keys, "depends_on": depends_on})
