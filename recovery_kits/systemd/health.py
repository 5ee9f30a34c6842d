"""Decides whether a systemd unit works. `active` is not enough, because a unit can be active with no process.

Invariants:
- An active unit is FAILED only on evidence that its application has died. A unit that may be working without
  a process is degraded at worst, which raises an alarm and moves nothing.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from agent.system.text import shell_word
from recovery_kits.contract import Check, Health
from recovery_kits.systemd.unit import UnitStatus

# A process that outlives the unit's start by this long is its daemon, and not a helper of the start command.
DAEMON_AGE_S = 5.0
# This many automatic restarts are a failure within the first period, and degrade the unit within the second.
CRASH_LOOP_RESTARTS, CRASH_LOOP_S, UNSTABLE_S = 3, 60, 600
_RESTARTING = frozenset({"auto-restart", "auto-restart-queued"})  # systemd 254 added the second state.


@dataclass(frozen=True)
class Degraded:
    """The verdict on a unit that stays in service, although it may not be serving its clients."""

    why: str


class RestartHistory:
    """The times of a unit's latest automatic restarts, estimated from systemd's restart counter."""

    def __init__(self) -> None:
        self._times = deque[float](maxlen=CRASH_LOOP_RESTARTS)
        self._last: tuple[int, float] | None = None  # The previous counter value and its time.

    def observe(self, unit: UnitStatus, now_s: float) -> Check | Degraded:
        """Record the unit's restart counter, and return whether the unit restarts too often."""
        count, since_s = self._last or (unit.restarts, now_s)
        self._last, new = (unit.restarts, now_s), unit.restarts - count
        if new < 0:  # An explicit start has reset the counter.
            self._times.clear()
        # Assume that the new restarts were spread evenly since the previous observation.
        ages = reversed(range(min(new, CRASH_LOOP_RESTARTS)))
        self._times.extend(now_s - (now_s - since_s) * age / new for age in ages)
        if len(self._times) < CRASH_LOOP_RESTARTS or now_s - self._times[0] > UNSTABLE_S:
            return Check.ok()
        why = f"{unit.name} keeps exiting: systemd has restarted it {CRASH_LOOP_RESTARTS} times within"
        if now_s - self._times[0] <= CRASH_LOOP_S:
            return Check.failed(f"{why} {CRASH_LOOP_S} s")
        return Degraded(f"{why} {UNSTABLE_S} s; for details, run `journalctl -u {shell_word(unit.name)}`")


def check_state(unit: UnitStatus) -> Check:
    """Return the health that follows from the state that systemd reports for a unit."""
    if unit.load == "not-found" and unit.sub != "running":  # A service outlives the deletion of its file.
        return Check.failed(f"the unit {unit.name} does not exist")
    if unit.active in {"active", "reloading", "refreshing"}:  # A unit keeps serving while it reloads.
        return Check.ok()
    if unit.sub in _RESTARTING:  # A crash loop must not be mistaken for an endless start.
        return Check.failed(f"{unit.name} exited, and systemd is about to restart it")
    if unit.active == "activating":
        return Check.unknown(f"{unit.name} is {unit}")
    return Check.failed(f"{unit.name} is {unit}")


def check_without_process(unit: UnitStatus, daemon_seen_in: str) -> Check | Degraded:
    """Return the verdict on a service that is active but has no process.

    `daemon_seen_in` is the ID of the unit's latest invocation that had a daemon, or "" if none had one.
    """
    if unit.main_killed or (daemon_seen_in and unit.type == "forking"):
        return Check.failed(f"{unit.name} is {unit}, but its daemon has exited")
    if unit.type == "forking":  # An init script may start nothing, or start its daemon in a login session.
        return Degraded(
            f"{unit.name} is {unit} and has no process. If it starts no daemon, set Type=oneshot with "
            f"`systemctl edit {shell_word(unit.name)}`. If its daemon runs "
            "outside the unit, use the generic kit"
        )
    if daemon_seen_in and daemon_seen_in == unit.invocation:  # The process may have completed its work.
        return Degraded(
            f"{unit.name} is {unit}, but the processes that it started have exited. If they are a daemon, "
            f"run `systemctl restart {shell_word(unit.name)}`, and give the unit Type=forking"
        )
    return Check.ok()


def check_stopped_wrapper(
    wrapper: UnitStatus, members: Sequence[tuple[UnitStatus, Check | Degraded]]
) -> Check | Degraded:
    """Return the verdict on a stopped wrapper, whose members may have been started without it."""
    running = [
        unit.name
        for unit, verdict in members
        if unit.type != "oneshot" and (isinstance(verdict, Degraded) or verdict.health is not Health.FAILED)
    ]
    if not running:
        return check_state(wrapper)
    return Degraded(f"{wrapper.name} is {wrapper}, but {', '.join(running)} has been started without it")


def check_members(
    wrapper: UnitStatus, members: Sequence[tuple[UnitStatus, Check | Degraded]]
) -> Check | Degraded:
    """Return the verdict on an active wrapper, given its members and the verdict on each."""
    is_target = wrapper.name.endswith(".target")
    if not members and not is_target:
        return Degraded(f"{wrapper.name} runs no process and starts no service. Run `kage check`")
    daemons = [(unit, verdict) for unit, verdict in members if unit.type != "oneshot"]
    problems = [verdict for unit, verdict in daemons if verdict.why and not unit.has_job]
    if not problems:
        starting = [unit.name for unit, verdict in daemons if verdict.why and not is_target]
        return (
            Degraded(f"{', '.join(starting)} has not finished starting or stopping")
            if starting
            else Check.ok()
        )
    why = f"{wrapper.name} only groups other units, and {', and '.join(problem.why for problem in problems)}"
    failed = [
        problem for problem in problems if isinstance(problem, Check) and problem.health is Health.FAILED
    ]
    # A target may also group jobs that are meant to end, so its members never fail it.
    return Check.failed(why) if len(failed) == len(members) and not is_target else Degraded(why)
