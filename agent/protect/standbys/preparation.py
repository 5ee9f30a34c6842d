"""Gives the standbys this node's settings of newly protected units, and describes that before the question.

Invariants:
- Settings are copied only with `--follow`, or after a confirmation of their own on a terminal.
- Only the settings of the units that this run adds, or that an unfinished run has added, are copied.
- A failed comparison or copy yields a note, and never interrupts or rolls back the protection.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

from agent.api.errors import ApiError
from agent.api.reports import ShortfallView
from agent.api.reports.readiness_checks import CheckId
from agent.api.requests.files import Change
from agent.api.requests.hosts import HostError
from agent.config.load import parse
from agent.core.text.phrases import message
from agent.guided.hosts.record import pending_preparation_path
from agent.guided.steps import UNFINISHED, Step, StepError
from agent.i18n import in_english
from agent.protect.cluster import Cluster
from agent.protect.data.database import COPY_ATTEMPTS
from agent.protect.inspection.application import Application
from agent.protect.standbys import compared, following
from agent.protect.standbys.settings_comparison import Comparison, Hold, SettingsComparer, Subject
from agent.protect.standbys.size import require_comparable
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.directions import describe_copy
from agent.readiness.comparison.scope import Scope
from agent.readiness.files import disk
from agent.readiness.files.descriptions import describe_error
from agent.readiness.follow import bindings, plan
from agent.readiness.follow.staging import list_paths
from agent.system.files.atomic_file import replace_file
from agent.terminal.config_files import StandbyFile, find_differences
from agent.terminal.sentences import Sentence
from recovery_kits.registry import kits
from recovery_kits.systemd.unit import QUERY_ERRORS

_ERRORS = (ApiError, HostError, StepError, *QUERY_ERRORS)


class Preparation:
    """The settings that the standbys need for the new units of one hierarchy."""

    def __init__(
        self,
        cluster: Cluster,
        application: Application,
        *,
        standbys: Sequence[str],
        addresses: Collection[str],
        handled: Sequence[str],
    ) -> None:
        """`addresses` are those that the plan adds, and another step copies the directories `handled`."""
        self._cluster = cluster
        self._application = application
        self._name = application.name
        self._standbys = standbys
        self._addresses = addresses
        self._handled = handled
        self._record = pending_preparation_path(cluster.options.state_dir, self._name)
        self._units = [unit.name for unit in application.units if unit.guarded]
        may_copy = cluster.options.follow or following.is_undecided(cluster.options)
        if not application.units and may_copy and self._record.exists():
            self._units = self._record.read_text().split()
        self._is_restarted = bool(application.directories)
        self.notes = list[str]()  # These precede the question.
        self.is_compared = False  # The notes name every known difference of every standby.
        self.held = dict[str, list[ShortfallView]]()  # See `Plan`. Each comparison updates this.

    def plan_steps(self, report: Callable[[list[str]], object]) -> list[Step]:
        """Compare the settings, ask for consent on a terminal, and return the step that copies them.

        The step passes the notes about its outcome to `report`.
        """
        cluster = self._cluster
        if not (self._units and self._standbys):
            return []
        if self._application.units:
            require_comparable(self._describe_subject(presumes=False))
        comparisons = self._compare(self.notes, presumes=True)
        self.is_compared = len(comparisons) == len(self._standbys)
        differing = {path for found in comparisons.values() for path in (*found.copies, *found.presumed)}
        following.ask_early(cluster, self._name, sorted(differing))
        for node, comparison in comparisons.items():
            self.notes += self._describe_plan(node, comparison)
        if not cluster.options.follow:
            return []
        own = sorted({path for comparison in comparisons.values() for path in comparison.own})
        if own:
            self.notes.append(Sentence(message("note-prepare-own", files=list_paths(own)), "standbys"))
        summary = Sentence(message("step-give-settings", node=cluster.me, nodes=list(self._standbys)))

        def copy() -> object:
            report(self._copy())
            return UNFINISHED if self._record.exists() else None

        return [Step(summary, copy, mark="~")]

    def record_pending(self) -> None:
        """Record the new units before their commit, so that a repeated run can still copy their settings."""
        if self._cluster.options.follow and self._units:
            replace_file(self._record, "\n".join(self._units).encode())
        else:
            self._record.unlink(missing_ok=True)

    def _compare(self, notes: list[str], *, presumes: bool) -> dict[str, Comparison]:
        """Return the comparison of each standby, and add a note for each one that has failed."""
        comparisons = dict[str, Comparison]()
        comparer = None
        for node in self._standbys:
            try:
                comparer = comparer or SettingsComparer(
                    self._cluster.client, self._describe_subject(presumes=presumes)
                )
                comparisons[node] = comparer.compare(node)
            except _ERRORS as error:
                phrase = message(
                    "note-prepare-unknown", name=self._name, node=node, why=describe_error(error)
                )
                notes.append(Sentence(phrase, "standbys"))
        for node, comparison in comparisons.items():
            self.held[node] = [
                self._describe_hold(path, hold)
                for path, hold in comparison.unsafe.items()
                if path in comparison.required
            ]
        return comparisons

    def _describe_hold(self, path: str, hold: Hold) -> ShortfallView:
        command = describe_copy(self._name, [path], "")
        return ShortfallView(
            about=path,
            problem=f"it is held back, because {in_english(hold.reason)}",
            remedy=hold.remedy or f"remove that cause, and only then run `{command}`",
            check=CheckId.NOT_FOLLOWED.value,
        )

    def _describe_subject(self, *, presumes: bool) -> Subject:
        cluster = self._cluster
        application = self._application
        table = cluster.hierarchy(self._name) or {}
        mounts = [
            keys["mount_point"] for _, _, keys in cluster.resources("filesystem") if "mount_point" in keys
        ]
        moving = [*mounts, *application.paths]
        if application.units:
            compare = application.compare
            uses = compared.find_usage(self._name, application, cluster.observer, moving)[0]
        else:  # The observation of the unfinished run is in the configuration.
            compare = compared.compare_entries(self._units, moving)
            uses = table.get("uses", [])
        accepted = dict.fromkeys(map(Path, (*table.get("may_differ", ()), *cluster.options.accept)))
        hierarchies = parse(cluster.text, Path("the active configuration"), kits(), None).cluster.hierarchies
        return Subject(
            hierarchy=self._name,
            units=self._units,
            compared=ComparedList(compare, uses),
            scope=Scope(list(accepted), list(map(Path, moving))),
            managed={*bindings.list_managed(hierarchies), *self._addresses},
            presumes=presumes,
            is_restarted=self._is_restarted,
            handled=self._handled,
        )

    def _describe_plan(self, node: str, comparison: Comparison) -> Iterator[str]:
        is_observed = self._is_restarted or not all(unit.state.running for unit in self._application.units)
        presumed = list_paths(comparison.presumed)
        if self._cluster.options.follow:
            if comparison.copies:
                files = list_paths(comparison.copies)
                yield Sentence(message("note-prepare-copies", node=node, files=files), "standbys")
            if presumed and is_observed:
                yield Sentence(message("note-prepare-if-read", node=node, files=presumed), "standbys")
                presumed = ""
        elif required := list_paths([path for path in comparison.copies if path in comparison.required]):
            cli = (
                f"{node} differs in {required}, so it will not be ready to take over. "
                "Add --follow to copy these files, or --accept FILE to keep one."
            )
            yield Sentence(message("note-prepare-differs", node=node, files=required), "standbys", cli=cli)
        if presumed:
            yield Sentence(message("note-prepare-may-read", node=node, files=presumed), "standbys")
        yield from _describe_holds(node, comparison)

    def _copy(self) -> list[str]:
        """Compare again, because the units' start reveals more files. Copy them, and return the notes."""
        cluster = self._cluster
        view = cluster.view(self._name)
        if view is None or view.owner != cluster.me:  # A copy would bring the settings of the new owner.
            return [Sentence(message("note-prepare-moved", name=self._name, node=cluster.me))]
        notes = list[str]()
        comparisons = self._compare(notes, presumes=False)
        is_complete = not notes
        for node, comparison in comparisons.items():
            copied, failures = self._copy_to(node, comparison)
            if copied:
                place = str(cluster.options.state_dir / disk.BACKUPS)
                phrase = message("note-prepare-copied", node=node, files=list_paths(copied), place=place)
                notes.append(Sentence(phrase))
            for path, why in failures.items():
                comparison.hold(path, message("follow-error", why=why))
            notes += _describe_holds(node, comparison)
            is_complete = is_complete and not failures
        if is_complete:
            self._record.unlink(missing_ok=True)
        return notes

    def _copy_to(self, node: str, comparison: Comparison) -> tuple[list[str], dict[str, str]]:
        """Copy the chosen files except conflicts. Return those that were copied, and the others' errors."""
        client = self._cluster.client
        copied = list[str]()
        failures = dict.fromkeys(comparison.copies, "")
        for _ in range(COPY_ATTEMPTS):  # The agents are busy with the first checks of the new resources.
            if not failures:
                break
            try:
                files = self._find_files(node, failures)
                failures = dict.fromkeys(failures, "the agents do not compare it, so copy it with scp -p")
                for file in files:
                    path = file.difference.path
                    if _is_conflict(file):
                        comparison.hold(path, message("prepare-conflict", name=self._name))
                    elif error := file.copy(client).error:
                        failures[path] = error
                        continue
                    else:
                        copied.append(path)
                    del failures[path]
            except (ApiError, StepError) as error:
                failures = dict.fromkeys(failures, str(error))
        return sorted(copied), failures

    def _find_files(self, node: str, paths: Collection[str]) -> list[StandbyFile]:
        """Return the agents' differences for `paths` in the order of a copy. May raise StepError."""
        view = self._cluster.view(self._name)
        if view is None or view.owner != self._cluster.me:
            raise StepError(f"{self._name} has left {self._cluster.me}")
        files, errors = find_differences(self._cluster.client, view, only=node)
        if errors:
            raise StepError(errors[0])
        return [file for file in files if file.difference.path in paths]


def _is_conflict(file: StandbyFile) -> bool:
    """Return whether `follow` would leave a file alone. The operator's consent replaces a missing history."""
    path = file.difference.path
    change = Change.OWNER if file.change is Change.UNKNOWN else file.change
    return not plan.choose({path: change}, [path], ()).copies


def _describe_holds(node: str, comparison: Comparison) -> Iterator[str]:
    for hold in comparison.holds:
        phrase = message("note-prepare-held", node=node, files=list_paths(hold.paths), why=hold.reason)
        if hold.remedy:
            phrase = message("note-prepare-remedy", held=phrase, remedy=hold.remedy)
        yield Sentence(phrase, "standbys")
