"""Makes each change on the twin and on the active node, moves the service, and judges the result.

Invariants:
- A change passes only if the client gets the twin's answers, and all of its writes, after the move.
- The administrator touches the standby only as the patching guide or a printed remedy instructs, and moves
  the service only after `kage ready` has succeeded. After a missed change, both nodes are repaired by hand.
"""

import re
import shutil
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tests.apps.hierarchy import CACHE_EXPIRY_S, SETTLING_S, Hierarchy, problems
from tests.apps.month.changes import UPGRADE, Change, Subject
from tests.apps.month.remedies import Step, read_remedies
from tests.apps.report import Outcome
from tests.apps.site import OWNER, STANDBY, TWIN, Result, StepError, eventually
from tests.apps.twin.sides import Cluster, Side, Twin

FOLLOW_TIMEOUT_S = 60  # The product's promise for a proved setting.
VISIBLE_TIMEOUT_S = 30  # For a reload, or the expiry of a cache.
MAX_REMEDY_ROUNDS = 3  # One remedy can reveal the next problem, as `useradd` does a missing password.
# Several applications share the hosts, whose package managers and account files admit one writer at a time.
_HOST_LOCK = threading.Lock()


class MissedError(Exception):
    """The product has broken the rule for a change."""


class Administrator:
    """The administrator of one application. `plan` is the output of the `kage protect` that protected it."""

    def __init__(self, hierarchy: Hierarchy, subject: Subject, plan: str, *, follows: bool) -> None:
        self._hierarchy = hierarchy
        self._site = hierarchy.site
        self._service = hierarchy.service
        self._subject = subject
        self._plan = plan
        self._follows = follows
        self._twin = Twin(self._site)
        self._cluster = Cluster(self._site)

    def run(self, changes: Sequence[tuple[str, int]]) -> None:
        """Try each change with its number. Raise StepError if the later ones cannot run."""
        for name, number in changes:
            self._site.note(f"Change {name} of {self._service.name}, N={number}")
            self._try_change(name, number)

    def _try_change(self, name: str, number: int) -> None:
        hierarchy = self._hierarchy
        owner = self._cluster.active_node(self._service)
        standby = STANDBY if owner == OWNER else OWNER
        change = self._stage_update() if name == UPGRADE else self._subject.changes[name]
        change = replace(change, edit=f"N={number}; {change.edit}")
        expected = self._change_twin(change)
        try:
            # The patching guide updates the owner before a move only if `kage protect` has named the package.
            if name == UPGRADE:
                self._edit(standby, change)
            is_deferred = name == UPGRADE and not self._has_packaged_data()
            if not is_deferred:
                self._edit(owner, change)
                self._site.require(owner, change.activate or "true")
                self._expect(expected, "before the move")
            detail = self._await_copy(change, asks_first=number % 2 == 0)
            remedies = self._make_ready(change, owner, standby)
            self._move(owner, standby)
            if is_deferred:
                self._edit(owner, change)
            self._expect(expected, "after the move")
            outcome = (
                Outcome(name, "reported", "; ".join(remedies))
                if remedies
                else Outcome(name, "followed", detail)
            )
        except MissedError as error:
            outcome = Outcome(name, "missed", " ".join(str(error).split()))
        hierarchy.report.add_outcome(outcome)
        if outcome.verdict == "missed":
            self._repair(change, standby, expected)
        hierarchy.require_service(standby, name)
        hierarchy.expect_ready(name)

    def _stage_update(self) -> Change:
        """Put the updated packages on the shared disk, and return their installation."""
        assert self._subject.update
        archives = self._subject.update.build(self._site.layers[OWNER])
        for archive in archives:
            shutil.copy(archive, self._site.boxes[OWNER].path("/mnt/disk"))
        paths = " ".join(str(Path("/mnt/disk", archive.name)) for archive in archives)
        install = f"DEBIAN_FRONTEND=noninteractive dpkg --force-confold,unsafe-io --install {paths}"
        return Change(install, f"systemctl restart {self._service.units}")

    def _has_packaged_data(self) -> bool:
        assert self._subject.update
        package = re.escape(self._subject.update.packages[0])
        return bool(re.search(rf"package {package} owns ", self._plan))

    def _edit(self, node: str, change: Change) -> None:
        with _HOST_LOCK:
            self._site.require(node, change.edit)

    def _probe(self, side: Side) -> Result:
        return side.request(self._service, self._subject.probe)

    def _change_twin(self, change: Change) -> Result:
        """Change the twin, and return the answers that a client gets from then on."""
        answers = [self._probe(self._twin)]
        self._edit(TWIN, change)
        self._site.require(TWIN, change.activate or "true")

        def has_changed() -> bool:
            answers.append(self._probe(self._twin))
            return not (answers[0].code or answers[-1].code) and answers[0] != answers[-1] == answers[-2]

        if not eventually(has_changed, VISIBLE_TIMEOUT_S):
            raise StepError(f"the twin's client does not see `{change.edit}`: {answers[-1].output}")
        return answers[-1]

    def _expect(self, expected: Result, moment: str) -> None:
        answers = list[Result]()

        def is_like_twin() -> bool:
            answers.append(self._probe(self._cluster))
            return answers[-1] == expected

        if not eventually(is_like_twin, VISIBLE_TIMEOUT_S, 2):
            raise MissedError(f"{moment}, the client gets {answers[-1].output!r}, not {expected.output!r}")

    def _await_copy(self, change: Change, *, asks_first: bool) -> str:
        """Give the product its time to copy a setting, and describe how long that took.

        A hasty administrator asks first, and waits only if the standby is not ready. The wait itself runs no
        command of the product, which could trigger the copy.
        """
        started_s = time.monotonic()
        time.sleep(CACHE_EXPIRY_S)
        if not (self._follows and change.setting) or (asks_first and not self._hierarchy.ready().code):
            return ""

        def is_copied() -> bool:
            boxes = (self._site.boxes[node] for node in (OWNER, STANDBY))
            return len({box.run("cat", change.setting, check=False) for box in boxes}) == 1

        if not eventually(is_copied, FOLLOW_TIMEOUT_S - (time.monotonic() - started_s), 2):
            return ""
        detail = f"copied within {time.monotonic() - started_s:.0f} s"
        time.sleep(CACHE_EXPIRY_S)
        return detail

    def _make_ready(self, change: Change, owner: str, standby: str) -> list[str]:
        """Run the printed remedies until the standby is ready, and return them."""
        done = list[str]()
        tried = set[Step]()
        for _ in range(MAX_REMEDY_ROUNDS):
            if not (ready := self._hierarchy.ready()).code:
                return done
            steps = [step for step in read_remedies(problems(ready), owner, standby) if step not in tried]
            if not steps and f"{standby}  unknown" not in ready.output:  # A busy host may time out.
                break
            tried.update(steps)
            for step in steps:
                with _HOST_LOCK:
                    done.append(self._run_remedy(step.node, step.command or change.edit))
            time.sleep(CACHE_EXPIRY_S)
        if not eventually(lambda: not self._hierarchy.ready().code, SETTLING_S / 3, 4):
            raise MissedError(f"the remedies {done} leave: {' '.join(problems(self._hierarchy.ready()))}")
        return done

    def _run_remedy(self, node: str, command: str) -> str:
        """Run a remedy and the instructions in its errors, and return the last command."""
        prompt = re.match(r"passwd (\w+)", command)
        typing = f"yes {self._subject.passwords[prompt[1]]} | " if prompt else ""
        result = self._site.run(node, typing + command)
        if paths := re.findall(r"(/\S+) was not copied .* after --copy", result.output):
            command = f"kage ready {self._service.name} --copy {' '.join(paths)} --yes"
            self._site.run(node, command)
        return f"{node}$ {command.splitlines()[0]}"

    def _move(self, owner: str, standby: str) -> None:
        result = self._site.run(owner, f"kage switchover {self._service.name}")
        if result.code or self._site.address_holder(self._service.virtual_ip) != standby:
            raise MissedError(f"the switchover to a ready standby fails: {result.output[-400:]}")

    def _repair(self, change: Change, standby: str, expected: Result) -> None:
        """Make the change on both nodes, so that a missed one spoils no later one."""
        for node in (OWNER, STANDBY):
            self._edit(node, change)
            self._site.require(node, "systemctl daemon-reload")
        self._hierarchy.force_to(standby)
        self._site.require(standby, change.activate or "true")
        try:
            self._expect(expected, "after a repair by hand")
        except MissedError as error:
            raise StepError(str(error)) from error
