"""Derives an `Application` from the arguments of `kage protect` and from this host. It changes nothing.

Invariants:
- A database is never protected without a mirror, because a failover would start the standby's own data.
- A unit that the cluster already manages is never part of an application, and is never stopped for one.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count
from pathlib import Path

from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.hosts import system
from agent.guided.hosts.directories import mounts_in
from agent.guided.hosts.mirror_setup import mount_point
from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.cluster import Cluster
from agent.protect.data import database, storage
from agent.protect.inspection.application import Application, Directory, Unit
from agent.protect.inspection.engines import ENGINES, Server, find_engine
from agent.protect.inspection.graph import UnitGraph
from agent.protect.standbys.compared import compare_entries, data_entries
from agent.system.manual import page
from agent.system.text import shell_word
from agent.terminal import exits
from agent.terminal.sentences import Sentence
from recovery_kits.systemd.guard import GUARDABLE, MAX_UNIT_LENGTH


class Discovery:
    """The named services, and the hierarchy `name` to which they belong."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._graph, options = cluster, UnitGraph(), cluster.options
        self._tags = set(cluster.tags())
        self.notes = list[str]()  # The translatable notes of the application that `describe` has returned.
        self._managed = {
            table["unit"]: (name, tag, table)
            for name, tag, table in cluster.resources("systemd", *ENGINES)
            if "unit" in table
        }
        self.named = [
            given if find_engine(given) else self._graph.resolve(given, cluster.me)
            for given in (options.service, *options.more_services)
        ]
        self.arguments = sorted([*self.named, *(str(path.resolve()) for path in options.data)])
        self.check = tables.parse_check(options.check) if options.check else None
        plain = [unit for unit in self.named if not find_engine(unit)]
        self.checked = min(plain, key=lambda unit: not unit.endswith(".service"), default=None)
        self.names_only_databases = not plain
        if self.check and not plain:
            raise StepError(
                Sentence(message("mistake-check-database")),
                Sentence(message("hint-leave-empty"), cli="omit --check"),
                exits.USAGE,
                field="check",
            )
        self._homes = {service: home for service in self.named if (home := self._find_home(service))}
        engine = find_engine(self.named[0])
        default = (
            engine.kit if engine else tables.default_name(self.named[0], has_mirror=bool(options.mirror))
        )
        self.name = str(options.hierarchy or next(iter(self._homes.values()), default))
        self._require_same_settings()

    def describe(self) -> Application:
        """Return what the hierarchy lacks. Raise StepError if that cannot be protected safely."""
        cluster, graph = self._cluster, self._graph
        new = [service for service in self.named if service not in self._homes]
        servers = self._find_servers(new)
        named = [*servers, *(service for service in new if not find_engine(service))]
        reasons = graph.expand(named, self._managed) if named else {}
        servers |= self._find_servers([unit for unit in reasons if unit not in named])
        paths = self._find_paths(servers, has_units=bool(reasons))
        if reasons or paths:
            cluster.require_standbys()
        is_standalone = self._is_standalone(servers, list(reasons), paths)
        for unit in reasons:
            self._require_manageable(unit)
            self._require_compatible(unit, paths)
        order = graph.order(list(reasons))
        tags = {unit: self._new_tag(f"{self.name}-server" if unit in servers else unit) for unit in order}
        units = [
            Unit(
                name=unit,
                tag=tags[unit],
                depends_on=[*self._existing_dependencies(unit), *(tags[other] for other in before)],
                state=system.unit_state(unit),
                guarded=unit.endswith(GUARDABLE) and not is_standalone,
                jobs=graph.values(unit, "Triggers", "ConsistsOf"),
                server=servers.get(unit),
                check=self.check if unit == self.checked else None,
            )
            for unit, before in order.items()
        ]
        if self.check and self.checked in new and self.checked not in order:
            cli = f"{self.checked} is a job, so --check cannot pass"
            text = Sentence(message("mistake-check-job", name=self.checked), cli=cli)
            raise StepError(text, Sentence(message("hint-server-first")), field="check")
        main = next((unit.server.data for unit in units if unit.server and unit.tag.endswith("-server")), "")
        directories = (
            [] if is_standalone else [self._place(path, is_main=str(path) == main) for path in paths]
        )
        self.notes = list(self._notes(reasons, paths))
        self.notes += database.describe_lost_confinement(units[0].name) if is_standalone else []
        notes = list(map(str, self.notes))  # The journal stores plain text.
        guarded = [unit.name for unit in units if unit.guarded]
        moving = [*paths, *self._replicated()]
        compare = compare_entries(guarded, moving) if guarded else []
        uses = data_entries(cluster.options.data, moving) if guarded else []
        return Application(
            name=self.name, units=units, directories=directories, compare=compare, uses=uses, notes=notes
        )

    def describe_growth(self) -> Application | None:
        """Return the directories that protected units add to their mirror, or None if there are none."""
        cluster, name = self._cluster, self.name
        if not self._homes.keys() >= set(self.named) or f"{name}-filesystem" not in cluster.tags(name):
            return None
        if not (paths := self._find_new_paths(())):
            return None
        units = [unit for unit, (home, _, _) in self._managed.items() if home == name]
        for unit in units:
            _require_unit_file_outside(unit, paths)
        return Application(
            name=name,
            directories=[self._place(path, is_main=False) for path in paths],
            uses=data_entries(cluster.options.data, [*paths, *self._replicated()]),
            managed=[
                *units,
                *(job for unit in units for job in self._graph.values(unit, "Triggers", "ConsistsOf")),
            ],
        )

    def _find_home(self, service: str) -> str | None:
        if engine := find_engine(service):
            return database.find_hierarchy(self._cluster, engine, service)
        units = (
            service,
            *(unit for unit in self._graph.values(service, "TriggeredBy") if self._graph.is_job(service)),
        )
        return next((self._managed[unit][0] for unit in units if unit in self._managed), None)

    def _require_same_settings(self) -> None:
        cluster, name = self._cluster, self.name
        for service, home in self._homes.items():
            is_checked_job = bool(self.check) and service == self.checked and service not in self._managed
            if home != name or is_checked_job:
                text = Sentence(message("mistake-protected", service=service, name=home))
                raise StepError(text, Sentence(message("hint-edit")), field="units")
        is_chosen = cluster.options.hierarchy or self._homes
        if not is_chosen and cluster.hierarchy(name) and not cluster.has_only_storage(name):
            raise StepError(
                Sentence(message("mistake-name-taken", name=name, service=self.named[0])),
                Sentence(
                    message("hint-name-taken", name=name),
                    cli=f"add --name {name} to join it, or --name with a new name",
                ),
                exits.USAGE,
                field="name",
            )

    def _find_servers(self, services: Sequence[str]) -> dict[str, Server]:
        servers = [
            database.find_new_server(self._cluster, engine, service, self.name)
            for service in services
            if (engine := find_engine(service))
        ]
        return {server.unit: server for server in servers}

    def _replicated(self) -> list[Path]:
        mounts = self._cluster.resources("filesystem", of=self.name)
        return [Path(table["mount_point"]) for _, _, table in mounts if "mount_point" in table]

    def _find_new_paths(self, servers: Iterable[Server]) -> list[Path]:
        """Return the outermost directories that must move to the mirror."""
        cluster, options = self._cluster, self._cluster.options
        wanted = {path.resolve() for path in options.data} | {Path(item.data) for item in servers}
        paths = sorted(path for path in wanted if not _is_in(path, [*wanted - {path}, *self._replicated()]))
        for path in paths:
            if not path.is_dir():
                raise StepError(
                    Sentence(message("mistake-no-directory", place=str(path), node=cluster.me)),
                    Sentence(message("hint-correct"), cli="correct --data"),
                    exits.USAGE,
                    field="data",
                )
        return paths

    def _find_paths(self, servers: Mapping[str, Server], *, has_units: bool) -> list[Path]:
        """Return the directories of new units. Raise StepError if they cannot move with those units."""
        cluster, options = self._cluster, self._cluster.options
        paths = self._find_new_paths(servers.values())
        has_mirror = f"{self.name}-mirror" in cluster.tags(self.name)
        if paths and (self._homes or not has_units):
            raise StepError(
                f"{paths[0]} cannot move while the cluster manages {', '.join(self._homes)}",
                Sentence(
                    message("hint-new-or-protected", name=self.name),
                    cli=f"name either only new units, with --name {self.name}, or only protected ones",
                )
                if has_mirror and has_units
                else f"run `kage unprotect {self.name} --keep-address`, and protect the whole application",
                field="data",
            )
        if paths and not options.mirror and not has_mirror:
            cli = (
                "attach a blank disk to every node, and add --mirror DISK; for shared storage, see "
                f"{page('docs/how-to/choose-kits.md')}" + storage.describe_free_disks(cluster)
            )
            text = Sentence(message("mistake-no-mirror", place=str(paths[0])))
            raise StepError(text, Sentence(message("hint-blank-volume"), cli=cli), field="disks")
        if options.mirror and has_units and not paths and not has_mirror:
            cli = "add --data DIRECTORY, or name the application's database too"
            text = Sentence(message("mistake-no-data"), cli="--mirror has no data to move")
            raise StepError(text, Sentence(message("hint-enter-data"), cli=cli), exits.USAGE, field="data")
        return paths

    def _is_standalone(
        self, servers: Mapping[str, Server], units: Sequence[str], paths: Sequence[Path]
    ) -> bool:
        """Return whether the database must run without its unit. Raise StepError if it is not alone."""
        cluster = self._cluster
        if mounted := [item.data for item in servers.values() if mounts_in(Path(item.data))]:
            reason, hint = (
                f"{mounted[0]} has a filesystem of its own",
                f"see {page('docs/how-to/convert-to-mirror.md')}",
            )
        elif servers and database.is_move_committed(cluster, self.name):
            reason, hint = "an earlier run has already moved the database", "name only the database first"
        else:
            return False
        if len(units) > 1 or list(map(str, paths)) != [server.data for server in servers.values()]:
            raise StepError(f"cannot move the data of {', '.join(units)}, because {reason}", hint)
        if database.is_confined(units[0]):
            raise StepError(
                f"AppArmor ties {units[0]} to {paths[0]}, which it would have to leave: {reason}", hint
            )
        return True

    def _require_manageable(self, unit: str) -> None:
        """Raise StepError if the cluster could not guard a unit, or could not start it again."""
        if self._graph.values(unit, "Transient") == ["yes"]:
            raise StepError(
                f"{unit} is a transient unit, which systemd deletes when it stops",
                "stop it, or replace it with a unit file on every node",
                field="units",
            )
        if len(unit) > MAX_UNIT_LENGTH and unit.endswith(GUARDABLE):
            raise StepError(
                f"the name of {unit} is too long for its start guard",
                f"give the unit a name of at most {MAX_UNIT_LENGTH} characters",
                field="units",
            )

    def _require_compatible(self, unit: str, paths: Sequence[Path]) -> None:
        """Raise StepError if systemd's dependencies contradict what the cluster already manages."""
        graph, required = self._graph, set(self._graph.requirements(unit))
        for other, (home, _, _) in self._managed.items():
            if home != self.name and required & set(graph.with_wrapper(other)):
                text = f"{unit} requires {other}, which runs only on the active node of {home}"
                hint = Sentence(
                    message("hint-join", name=home), cli=f"add --name {home}, so that they move together"
                )
                raise StepError(text, hint, field="name")
            if set(graph.with_wrapper(unit)) & set(graph.requirements(other)) and (
                paths or home != self.name
            ):
                text = f"{other} in the hierarchy {home} requires {unit}, and would stop with it"
                raise StepError(
                    text,
                    f"run `kage unprotect {home}`, and then protect both with one command",
                    field="units",
                )
        for other in sorted(required - self._managed.keys()):
            if (engine := find_engine(other)) and not graph.is_running(other):
                for _, tag, table in self._cluster.resources(engine.kit):
                    if "unit" not in table:
                        raise StepError(
                            f"{unit} requires {other}, which would start a second server beside {tag}",
                            f"on every node, delete that dependency with "
                            f"`systemctl edit --full {shell_word(unit)}`",
                        )
        _require_unit_file_outside(unit, paths)

    def _existing_dependencies(self, unit: str) -> list[str]:
        earlier = {*self._graph.requirements(unit), *self._graph.values(unit, "After")}
        return [
            tag
            for _, tag, table in self._cluster.resources("filesystem", "systemd", *ENGINES, of=self.name)
            if table["kit"] != "systemd" or table.get("unit") in earlier
        ]

    def _new_tag(self, text: str) -> str:
        stem = text if text == f"{self.name}-server" else tables.slug(text).lstrip("_-")
        suffixes = ("" if number == 1 else f"-{number}" for number in count(1))
        candidates = (stem[: tables.MAX_TAG_LENGTH - len(suffix)] + suffix for suffix in suffixes)
        self._tags.add(tag := next(tag for tag in candidates if tag not in self._tags))
        return tag

    def _place(self, path: Path, *, is_main: bool) -> Directory:
        content = "database" if is_main else tables.slug(path.name)[:20]
        tag = self._new_tag("-".join(dict.fromkeys([self.name, content, "files"])))
        copy = mount_point(self.name) / ("data" if is_main else f"directories/{tag}")
        return Directory(path=str(path), copy=str(copy), tag=tag)

    def _notes(self, reasons: Mapping[str, str], paths: Sequence[Path]) -> Iterator[str]:
        graph = self._graph
        known = {name for unit in (*reasons, *self._managed) for name in graph.with_wrapper(unit)}
        for unit, reason in reasons.items():
            if reason:
                yield Sentence(message("note-protected-too", name=unit, why=reason))
            for other in {*graph.requirements(unit), *graph.values(unit, "After")} - known:
                if find_engine(other) and graph.is_running(other):
                    yield Sentence(message("note-uses-database", name=unit, other=other), "unreplicated")
            for state in graph.values(unit, "StateDirectory"):
                if not _is_in((path := Path("/var/lib", state)).resolve(), [*paths, *self._replicated()]):
                    cli = f"{unit} stores data in {path}, which is replicated only with --data {path}."
                    phrase = message("note-state-directory", name=unit, place=str(path))
                    yield Sentence(phrase, "unreplicated", cli=cli)


def _require_unit_file_outside(unit: str, paths: Sequence[Path]) -> None:
    if paths and _is_in(file := Path(host.show_unit(unit)["FragmentPath"] or "/").resolve(), paths):
        hint = Sentence(message("hint-without-unit-file"), cli="move it to /etc/systemd/system on every node")
        raise StepError(Sentence(message("mistake-unit-file", place=str(file))), hint, field="data")


def _is_in(path: Path, directories: Sequence[Path]) -> bool:
    return any(path.is_relative_to(directory) for directory in directories)
