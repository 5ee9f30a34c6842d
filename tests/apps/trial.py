"""Takes one application through its life cycle, and applies the rule to each damage of its standby.

Invariants:
- A damage passes only if `kage ready` names it, or if the standby serves every acknowledged write and accepts
  a new one.
- Each damage starts with the application on the first node, and with a standby that has been repaired.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from tests.apps import damages
from tests.apps.client import Client
from tests.apps.damages import Damage
from tests.apps.observer import opened_files
from tests.apps.outsider import Outsider
from tests.apps.site import HIERARCHY, OWNER, STANDBY, TWIN, VIP, Result, Site, StepError, eventually
from tests.apps.twin.containers import run_smoke_story

SERVICE_TIMEOUT_S = 180  # For an undamaged node to serve the client.
TAKEOVER_TIMEOUT_S = 60  # For a damaged node to serve the client, or for `kage switchover` to end.
SETTLING_S = 45  # For `kage ready` to notice a repair, or a damage that only a periodic check finds.
CACHE_EXPIRY_S = 2  # For one second, a standby answers `kage ready` with its last result.
_CLEAR_FAILURES = f"kage recover {HIERARCHY}-ip"

Verdict = Literal["caught", "noted", "harmless", "missed"]


@dataclass(frozen=True)
class Outcome:
    """The verdict on one damage. A damage is "noted" if `kage ready` names it only in a note."""

    damage: str
    verdict: Verdict
    detail: str


@dataclass
class Report:
    """The results for one application."""

    application: str
    outcomes: list[Outcome] = field(default_factory=list)
    false_alarms: list[str] = field(default_factory=list)
    known_alarms: int = 0  # The number of false alarms that the catalogue expects.
    failures: list[str] = field(default_factory=list)  # The steps that have failed without any damage.

    def count(self, *verdicts: Verdict) -> int:
        """Return the number of damages that have one of the verdicts."""
        return sum(outcome.verdict in verdicts for outcome in self.outcomes)

    @property
    def passed(self) -> bool:
        """Return whether the product has kept the rule."""
        return not (self.count("missed") or len(self.false_alarms) > self.known_alarms or self.failures)


class Trial:
    """The steps for one application. A step raises StepError if the later ones cannot run."""

    def __init__(self, site: Site, report: Report, seed: int, announce: Callable[[str], None]) -> None:
        self._site, self._report, self._announce = site, report, announce
        self._seed = f"{seed} {report.application}"
        self._client, self._outsider = Client(site), Outsider(site)
        self._baseline = Result(0, "")  # The last result of `kage ready` without a damage.

    def run(self, number: int, named: Sequence[Damage], *, damages_only: bool) -> None:
        """Run the steps, with the named damages or else with `number` seeded ones."""
        self._site.start()
        candidates = self._observe()
        self._outsider.start()
        self._protect()
        self._outsider.verify("kage protect")
        if self._site.application.host_named:
            self._expect_refused_test()
            return
        if TWIN in self._site.boxes:
            self._report.failures += run_smoke_story(self._site, self._announce)
            self._move(OWNER)
            self._expect_ready("the story")
        if not damages_only:
            self._switch_over()
            self._cut_power()
        for damage in named or damages.choose(candidates, self._seed, number):
            self._try_damage(damage)
        if not damages_only:
            self._unprotect()
            self._outsider.verify("kage unprotect")
            self._reboot()

    def _observe(self) -> dict[str, list[Damage]]:
        site, owner = self._site, self._site.boxes[OWNER]
        if site.application.initialize:
            site.require(OWNER, f"systemctl start {site.units}\n{site.application.initialize}")
        site.require(OWNER, f"systemctl stop {site.units}")  # An init script has started at boot.
        with opened_files(owner) as opened:
            site.require(OWNER, f"systemctl start {site.units}")
            self._require_service(OWNER, "its installation")
        # systemd reads these files on the application's behalf.
        listed = site.require(OWNER, f"systemctl show --value --property EnvironmentFiles {site.units}")
        opened |= {word for word in listed.split() if word.startswith("/")}
        users = set(owner.run("ps", "-e", "-o", "user:32=").split()) - {"messagebus"}
        site.note(f"The application has opened: {' '.join(sorted(opened))}")
        site.require(STANDBY, f"systemctl start {site.units}")  # Debian starts what it installs.
        self._announce(f"installed; it opens {len(opened)} files")
        return damages.candidates(site, opened, users)

    def _protect(self) -> None:
        site = self._site
        site.start_agents()
        result = self._run_protect()
        if result.code and not site.address_holder():
            raise StepError(f"kage protect exited with {result.code}: {_last_lines(result)}")
        self._client.is_protected = True
        self._require_service(OWNER, "kage protect")
        self._expect_ready("kage protect")
        if result.code and not self._baseline.code:
            self._report.failures.append(f"kage protect exited with {result.code}: {_last_lines(result)}")
        if self._baseline.code:  # Follow the usual remedy, so that the false alarm hides no damage.
            site.run(OWNER, "kage ready --copy --yes")
            self._baseline = self._ready()
        for command, text in (("protect", result.output), ("ready", self._baseline.output)):
            notes, data = re.findall(r"the host name .*", text), site.application.host_named
            if bool(notes) != bool(data) or data not in "".join(notes):
                self._report.failures.append(f"kage {command} misjudges the host-named data: {notes}")
        self._announce(f"protected; {self._time_ready()}")

    def _time_ready(self) -> str:
        """Describe the duration of `kage ready`, and the CPU time of both agents and their children."""

        def agents_cpu_s() -> float:
            path = "/sys/fs/cgroup/kagemusha.slice/cpu.stat"
            files = (self._site.boxes[node].path(path) for node in (OWNER, STANDBY))
            return sum(int(file.read_text().split()[1]) for file in files) / 1e6

        time.sleep(CACHE_EXPIRY_S)
        started, cpu_s = time.monotonic(), agents_cpu_s()
        self._ready()
        return (
            f"kage ready takes {time.monotonic() - started:.1f} s at load {os.getloadavg()[0]:.1f}, "
            f"with {agents_cpu_s() - cpu_s:.1f} s of the agents' CPU time"
        )

    def _run_protect(self, *more: str) -> Result:
        return self._site.protect(self._site.application, HIERARCHY, VIP, *more)

    def _expect_refused_test(self) -> None:
        result = self._run_protect("--test")
        if not result.code or "the test did not start" not in result.output:
            raise StepError(f"kage protect --test has risked the host-named data: {_last_lines(result)}")
        self._require_service(OWNER, "the refused test")
        self._announce("the host-named data is reported")

    def _switch_over(self) -> None:
        force = " --force" if self._baseline.code else ""
        self._site.require(OWNER, f"kage switchover {HIERARCHY}{force}")
        self._require_service(STANDBY, "a switchover")
        self._expect_ready("a switchover")
        self._announce("switched over")

    def _cut_power(self) -> None:
        self._site.cut_power(STANDBY)
        self._require_service(OWNER, "a power cut")
        self._site.boot(STANDBY)
        self._expect_ready("a power cut")
        self._announce("failed over")

    def _try_damage(self, damage: Damage) -> None:
        site = self._site
        site.note(f"Damage {damage}")
        with damages.applied(site, damage, self._seed):
            outcome = self._ask(damage)
            if has_moved := outcome is None:
                outcome = self._take_over(damage)
            assert outcome
            self._report.outcomes.append(outcome)
            self._announce(f"{outcome.verdict:8} {damage}  {outcome.detail}")
        if has_moved:
            self._return_to_owner(damage, has_failed=outcome.verdict == "missed")
        self._expect_ready(f"the repair of {damage}")

    def _ask(self, damage: Damage) -> Outcome | None:
        """Return the outcome if `kage ready` names the damage in a line that it did not print before."""
        found = list[Outcome]()

        def is_named() -> bool:
            result, known = self._ready(), self._baseline.output.splitlines()
            for line in result.output.splitlines():
                # The list of files that have changed since the last service claims no fault.
                if line not in known and "served clients" not in line and damage.is_named_in(line):
                    is_note = not result.code or line.strip().startswith("note:")
                    found.append(Outcome(str(damage), "noted" if is_note else "caught", line.strip()))
            return bool(found)

        time.sleep(CACHE_EXPIRY_S)
        eventually(is_named, SETTLING_S if damage.breaks_agent else 0, 10)
        return found[0] if found else None

    def _take_over(self, damage: Damage) -> Outcome:
        """Move the application to the damaged standby. A switchover costs much less than a power cut."""
        site, timeout_s = self._site, TAKEOVER_TIMEOUT_S
        if damage.breaks_agent:
            site.cut_power(OWNER)
        else:
            move = site.run(OWNER, f"kage switchover {HIERARCHY} --force --timeout {TAKEOVER_TIMEOUT_S}s")
            if site.address_holder() != STANDBY:
                return Outcome(str(damage), "missed", move.output.partition("kage: ")[2].partition("\n")[0])
            timeout_s = 15
        if self._client.is_served_by(STANDBY, timeout_s):
            return Outcome(str(damage), "harmless", "")
        return Outcome(str(damage), "missed", " ".join(self._client.failure.split()))

    def _return_to_owner(self, damage: Damage, *, has_failed: bool) -> None:
        site = self._site
        if not site.boxes[OWNER].is_running:
            site.cut_power(OWNER)
            site.boot(OWNER)
        if has_failed:
            site.run(STANDBY, "systemctl reset-failed")
            site.run(OWNER, _CLEAR_FAILURES)
        self._move(OWNER)
        if has_failed and self._ready().code > self._baseline.code:  # The standby must prove its repair.
            self._move(STANDBY)
            self._move(OWNER)
        self._require_service(OWNER, f"the repair of {damage}")

    def _move(self, node: str) -> None:
        command = f"kage start {HIERARCHY} --hierarchy --node {node} --force"

        def has_moved() -> bool:
            if failed := self._site.run(OWNER, command).code:
                self._site.run(OWNER, _CLEAR_FAILURES)
            return not failed

        if not eventually(has_moved, SERVICE_TIMEOUT_S, 3):
            raise StepError(f"the application does not start on the undamaged {node}")

    def _unprotect(self) -> None:
        result = self._site.guided(f"unprotect {HIERARCHY} --yes")
        if result.code:
            raise StepError(f"kage unprotect exited with {result.code}: {_last_lines(result)}")
        self._client.is_protected = False
        self._require_service(OWNER, "kage unprotect")
        self._announce("unprotected")

    def _reboot(self) -> None:
        site = self._site
        for node in (STANDBY, OWNER):
            site.reboot(node)
        self._require_service(OWNER, "a reboot")
        if not site.run(STANDBY, f"systemctl is-active {site.units}").code:
            raise StepError("the former standby has started the application on outdated data")
        self._announce("rebooted")

    def _require_service(self, node: str, step: str) -> None:
        if not self._client.is_served_by(node, SERVICE_TIMEOUT_S):
            raise StepError(f"the client is not served after {step}: {self._client.failure}")

    def _ready(self) -> Result:
        return self._site.run(OWNER, f"kage ready {HIERARCHY}")

    def _expect_ready(self, step: str) -> None:
        """Record a false alarm unless the standby becomes ready. One that persists counts once."""
        previous, known = self._baseline, self._site.application.known_alarm

        def is_settled() -> bool:
            self._baseline = self._ready()
            return not self._baseline.code or self._baseline == previous

        if not eventually(is_settled, SETTLING_S, 4):
            self._report.known_alarms += bool(known and known in self._baseline.output)
            self._report.false_alarms.append(f"after {step}: {self._baseline.output}")
            self._announce(f"false alarm {self._report.false_alarms[-1]}")


def _last_lines(result: Result) -> str:
    return "\n".join(result.output.splitlines()[-6:])
