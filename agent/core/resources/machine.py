"""One hierarchy on this node: brings its resources up or down in the order of their dependencies.

Keeps:
- a resource is restored only when everything it rests on is in service;
- a resource is removed only when all its parents are certainly out of service;
- one action at a time for each resource; branches that don't depend on each other run in parallel;
- regular checks are spread over their interval, however many there are: none waits for all others;
- probing touches nothing.
It doesn't know other nodes. Whether it may go up is `reconcile`'s question to the authority.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterator
from itertools import chain

from agent.core.deadlines import Deadlines
from agent.core.effects import CancelAction, Effect, Kind, Notify, Severity, StartAction, notify
from agent.core.enums import REMOVALS, Action, Outcome, Phase
from agent.core.ids import FOREVER, ActionId, Instant, Tag, later
from agent.core.messages import ResourceReport
from agent.core.model import Hierarchy, Limits, Resource
from agent.core.phrases import Words, say
from agent.core.resources.reports import ResourceReports
from agent.core.state import Activity, Goal, HierarchyLife, ResourceLife, RunningAction

TURNS = 32  # into which an interval is divided; at each some checks begin
REASSERT_AFTER_MS = (1_000, 5_000, 30_000)  # a former owner's last call may be applied as late as that

_Each = tuple[Resource, ResourceLife]


class HierarchyMachine:
    """Walks one hierarchy towards its goal."""

    def __init__(
        self,
        spec: Hierarchy,
        life: HierarchyLife,
        *,
        new_action: Callable[[], ActionId],
        deadlines: Deadlines,
    ) -> None:
        self.spec, self.life, self._new_action, self._deadlines = spec, life, new_action, deadlines
        self._specs = {each.tag: each for each in spec.resources}
        self._each = tuple((each, life.resources[each.tag]) for each in spec.resources)
        self._probed = False
        # The resource of each action in progress.
        self.acting = {life.running.id: each.tag for each, life in self._each if life.running is not None}
        self._reports = ResourceReports(self._each)
        self._parents: dict[Tag, list[Tag]] = {each.tag: [] for each in spec.resources}
        self._below: dict[Tag, frozenset[Tag]] = {}
        for each in spec.resources:  # children first
            for child in each.depends_on:
                self._parents[child].append(each.tag)
            deeper = (self._below[child] for child in each.depends_on)
            self._below[each.tag] = frozenset(each.depends_on).union(*deeper)

    # What it is like now

    @property
    def probed(self) -> bool:
        """Is it known of every resource whether it runs here, as far as it can be known?"""
        self._probed = self._probed or all(life.probed for _, life in self._each)  # and so it stays
        return self._probed

    @property
    def all_active(self) -> bool:
        """Everything runs here that an operator didn't stop alone."""
        return all(each.activity is Activity.ACTIVE or each.stopped for each in self.life.resources.values())

    @property
    def some_active(self) -> bool:
        """Something certainly runs here."""
        return any(each.activity is Activity.ACTIVE for each in self.life.resources.values())

    @property
    def application_may_run(self) -> bool:
        """Something runs here, and it isn't certain that this is only a mount, an address or the like."""
        lives = self.life.resources
        return self.some_active and any(
            lives[tag].activity is not Activity.INACTIVE for tag in self.spec.applications or lives
        )

    @property
    def finds_nothing(self) -> bool:
        """Each check has answered, and none found anything that runs here; something may be left of it."""
        lives = self.life.resources.values()
        return self.probed and all(
            each.activity is not Activity.ACTIVE and not each.unknown_why for each in lives
        )

    @property
    def clears_away(self) -> bool:
        """What an earlier agent brought up is being removed, and may still run until that has worked."""
        life = self.life
        return life.goal is Goal.DOWN and not life.arrived and life.past.in_part and life.past.was_up

    @property
    def is_down(self) -> bool:
        """Nothing runs here, certainly, and nothing is in progress."""
        for each in self.life.resources.values():  # a loop: this is asked several times in each step
            if each.activity is not Activity.INACTIVE or each.running is not None:
                return False
        return True

    @property
    def phase(self) -> Phase:
        """Where it stands, in one word."""
        if self.life.stuck:
            return Phase.STUCK
        match self.life.goal:
            case Goal.PROBE:
                return Phase.PROBING
            case Goal.UP:
                return Phase.RUNNING if self.life.arrived else Phase.STARTING
            case Goal.DOWN:
                return Phase.STOPPED if self.is_down else Phase.STOPPING

    def reports(self) -> tuple[ResourceReport, ...]:
        """Each resource as other nodes and people see it."""
        return self._reports.of(self.life.goal)

    def expects_good(self, action: ActionId) -> bool:
        """Is it a regular check of a resource in order, in a hierarchy that is in service?"""
        if self.life.goal is not Goal.UP or not self.life.arrived or self.life.trouble is not None:
            return False
        checked = self.life.resources[self.acting[action]] if action in self.acting else None
        return (
            checked is not None
            and checked.running is not None
            and checked.running.action is Action.CHECK
            and not checked.running.outdated
            and checked.activity is Activity.ACTIVE
            and checked.probed
            and checked.doubted_at is None
            and not (checked.failed_why or checked.unknown_why or checked.added or checked.is_out)
            and not (checked.needs_recovery or checked.reassert_at)
        )

    # What it shall become

    def begin(self, goal: Goal, at: Instant) -> list[Effect]:
        """Set the goal and take the first steps to it."""
        if goal is not self.life.goal:
            self.life.goal, self.life.goal_since, self.life.arrived = goal, at, False
            self.life.past.was_up = self.life.past.was_up or goal is Goal.UP
            for spec, life in self._each:
                life.check_at = self.next_check(spec, at)
            if goal is Goal.DOWN:
                self._forget_repairs()
                self.life.arrived = self.is_down  # nothing to do is no news
        return self.advance(at)

    def advance(self, at: Instant) -> list[Effect]:
        """Start whatever can be started now; nothing is left to be started by chance later."""
        match self.life.goal:
            case Goal.PROBE:
                return self._probe(at)
            case Goal.UP:
                due = self._due(at)
                return [
                    *self._up(due, at),
                    *self._reassert_due(due, at),
                    *self._check_due(due, at),
                    *self._arrive(at),
                ]
            case Goal.DOWN:
                return self._down(at)

    def retire(self, tags: Collection[Tag]) -> None:
        """Take out just these, for as long as they are named; see `events.Retiring`."""
        for tag, life in self.life.resources.items():
            life.retiring = tag in tags

    def restore_again(self, tags: Collection[Tag], at: Instant) -> None:
        """Have these brought in service once more, while they are."""
        for tag in tags:
            if (life := self.life.resources.get(tag)) is not None and life.activity is Activity.ACTIVE:
                life.reassert_at = (at, *life.reassert_at)

    def look_again(self, tag: Tag, at: Instant) -> None:
        """Have a check say at once how it is, before anything is repaired, or started that rests on it."""
        life = self.life.resources[tag]
        life.retry_at, life.timeouts = at, 0
        if self.spec_of(tag).check_interval_ms:
            if life.needs_recovery:
                life.needs_recovery, life.activity = False, Activity.ACTIVE
            life.check_at = life.doubted_at = at

    def next_check(self, spec: Resource, at: Instant) -> Instant:
        """When a resource that is in order now is looked at again: at its own turn within the interval.

        Not before half of it is over, so that a check that takes long doesn't follow itself.
        """
        interval_ms = spec.check_interval_ms
        latest = later(at, interval_ms)
        if interval_ms == 0 or latest >= FOREVER:
            return latest
        turn = zlib.crc32(spec.tag.encode()) % TURNS * interval_ms // TURNS
        due = max(Instant(latest - (latest - turn) % interval_ms), later(at, interval_ms // 2))
        self._deadlines.passed(due, at)  # the end of a check that changes nothing is no whole step
        return due

    # The steps

    def _probe(self, at: Instant) -> list[Effect]:
        return [
            self.start(spec, Action.CHECK, at)
            for spec, life in self.each()
            if not life.probed and life.running is None
        ]

    def _due(self, at: Instant) -> list[_Each]:
        """Those that may need an action. Of many resources most are in order, and not to be checked yet."""
        to_come = [life.check_at for _, life in self._each if life.check_at > at and life.running is None]
        self._deadlines.passed(min(to_come, default=FOREVER), at)  # asked once for all of them
        return [
            each
            for each in self._each
            if (life := each[1]).running is None
            and (
                life.check_at <= at
                or life.activity is not Activity.ACTIVE
                or life.needs_recovery
                or life.is_out
                or life.doubted_at is not None
                or life.reassert_at
                or not life.probed
            )
        ]

    def _up(self, due: list[_Each], at: Instant) -> list[Effect]:
        effects = list[Effect]()
        for spec, life in due:
            if life.running is not None or not self._deadlines.passed(life.retry_at, at):
                continue
            if life.is_out:
                if life.activity is not Activity.INACTIVE and self._parents_down(spec.tag):
                    effects.append(self.start(spec, Action.REMOVE, at))
            elif life.needs_recovery:
                if not any(self._may_be_broken(tag) for tag in self.below(spec.tag)):
                    effects.append(self.start(spec, Action.RECOVER, at))
            elif not life.probed:
                effects.append(self.start(spec, Action.CHECK, at))  # new by a reload: may run already
            elif not life.failed_why and life.activity is not Activity.ACTIVE and self._children_up(spec):
                effects.append(self.start(spec, Action.RESTORE, at))
        return effects

    def _check_due(self, due: list[_Each], at: Instant) -> list[Effect]:
        return [
            self.start(spec, Action.CHECK, at)
            for spec, life in due
            if life.running is None
            and life.activity is Activity.ACTIVE
            and not life.is_out
            and spec.check_interval_ms
            and (life.doubted_at is not None or self._deadlines.passed(life.check_at, at))
        ]

    def _reassert_due(self, due: list[_Each], at: Instant) -> list[Effect]:
        effects = list[Effect]()
        for spec, life in due:
            idle = life.running is None and life.activity is Activity.ACTIVE and not life.is_out
            if idle and life.reassert_at and self._deadlines.passed(life.reassert_at[0], at):
                life.reassert_at = tuple(each for each in life.reassert_at if each > at)
                effects.append(self.start(spec, Action.REASSERT, at))
        return effects

    def _arrive(self, at: Instant) -> list[Effect]:
        if self.life.arrived or not self.all_active:
            return []
        self.life.arrived, self.life.tries, self.life.trouble = True, 0, None
        took_ms = at - self.life.goal_since
        return [self.notify(at, Kind.IN_SERVICE, Severity.INFO, say("in-service"), took_ms=took_ms)]

    def _down(self, at: Instant) -> list[Effect]:
        effects = list[Effect]()
        for spec, life in self.each():
            new = not life.probed and life.started is False and self.life.harmless_by is None
            if life.running is not None:
                leads_there = (*REMOVALS, Action.CHECK) if new else REMOVALS
                if life.running.action not in leads_there and not life.running.cancelled:
                    life.running.cancelled = True
                    effects.append(CancelAction(life.running.id))
            elif life.activity is not Activity.INACTIVE and self._parents_down(spec.tag):
                effects.append(self.start(spec, Action.CHECK if new else Action.REMOVE, at))
        if self.is_down and not self.life.arrived and not effects:
            self.life.arrived, self.life.past.in_part = True, False
            took_ms = at - self.life.goal_since
            effects.append(
                self.notify(at, Kind.OUT_OF_SERVICE, Severity.INFO, say("out-of-service"), took_ms=took_ms)
            )
        return effects

    # Shared with agent.core.resources.action_results

    def each(self) -> Iterator[_Each]:
        """Every resource, children first, with its life."""
        return iter(self._each)

    def spec_of(self, tag: Tag) -> Resource:
        """The resource of that tag."""
        return self._specs[tag]

    def below(self, tag: Tag) -> frozenset[Tag]:
        """Everything that a resource rests on; its order means nothing."""
        return self._below[tag]

    def above(self, tag: Tag) -> list[Tag]:
        """Everything that rests on a resource."""
        return [each.tag for each in self.spec.resources if tag in self.below(each.tag)]

    def start(self, spec: Resource, action: Action, at: Instant) -> StartAction:
        """Start an action; there must be none in progress for this resource."""
        life = self.life.resources[spec.tag]
        assert life.running is None, (spec.tag, life.running)
        life.running = RunningAction(self._new_action(), action, since=at, started_before=life.started)
        self.acting[life.running.id] = spec.tag
        life.started = life.started if action in {Action.CHECK, *REMOVALS} else True
        if action in REMOVALS:
            life.activity = Activity.UNKNOWN  # nothing may rest on it any more, whatever the goal becomes
        limit, most = limit_ms(spec.limits, action), most_ms(spec.limits, action)
        return StartAction(life.running.id, self.spec.name, spec.tag, action, limit_ms=limit, most_ms=most)

    def notify(
        self,
        at: Instant,
        kind: Kind,
        severity: Severity,
        says: Words,
        *,
        tag: Tag | None = None,
        action: Action | None = None,
        took_ms: int | None = None,
        outcome: Outcome | None = None,
    ) -> Notify:
        """Tell people about this hierarchy."""
        return notify(
            at,
            kind,
            severity,
            says,
            hierarchy=self.spec.name,
            tag=tag,
            action=action,
            took_ms=took_ms,
            outcome=outcome,
        )

    def _children_up(self, spec: Resource) -> bool:
        """Is everything below in service? A child may be, e.g. a route, while its own children aren't."""
        # Its own children first: where they aren't, which is mostly so, the many below them aren't asked.
        below = (self.life.resources[tag] for tag in chain(spec.depends_on, self.below(spec.tag)))
        return all(
            each.activity is Activity.ACTIVE and not each.failed_why and each.doubted_at is None
            for each in below
        )

    def _may_be_broken(self, tag: Tag) -> bool:
        """Is it to be repaired, or looked at, before anything that rests on it is repaired?"""
        life = self.life.resources[tag]
        looked_at = life.activity is Activity.ACTIVE and not life.is_out
        return life.needs_recovery or (looked_at and life.doubted_at is not None)

    def _parents_down(self, tag: Tag) -> bool:
        parents = [self.life.resources[parent] for parent in self._parents[tag]]
        return all(each.activity is Activity.INACTIVE and each.running is None for each in parents)

    def _forget_repairs(self) -> None:
        self.life.trouble = None
        for life in self.life.resources.values():
            life.needs_recovery, life.timeouts, life.retries = False, 0, 0
            life.retiring = life.stopped = False  # it starts whole again
            life.reassert_at, life.doubted_at = (), None
            life.retry_at = self.life.goal_since


def limit_ms(limits: Limits, action: Action) -> int:
    """The time limit of one action."""
    match action:
        case Action.RESTORE:
            return limits.restore_ms
        case Action.REMOVE | Action.FORCE_REMOVE:
            return limits.remove_ms
        case Action.CHECK:
            return limits.check_ms
        case Action.RECOVER:
            return limits.recover_ms
        case Action.REASSERT:
            return limits.restore_ms


def most_ms(limits: Limits, action: Action) -> int:
    """How long an action may take that makes progress: a database's recovery begins anew if it is ended."""
    return limits.restore_most_ms if action in {Action.RESTORE, Action.RECOVER} else 0
