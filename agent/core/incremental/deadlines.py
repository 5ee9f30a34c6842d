"""Tracks what each hierarchy's decisions wait for, so that the core skips those that cannot have changed.

While a hierarchy is in focus, its rules record their triggers: a deadline, a lease renewal, a disk write or
the capacity for a campaign. A step evaluates a hierarchy only if one of them has fired, or if the hierarchy
is dirty because its inputs have changed (`agent.core.incremental.changes`).

Invariants:
- Every time-dependent decision goes through `Deadlines.passed`, either directly or through a caller that
  receives the deadline. No separate code has to predict when a rule will next apply.
- Hierarchies that `waits_for` or `avoid` connect read each other's state, so they share their triggers.
"""

from agent.core.ids import FOREVER, NEVER, HierarchyId, Instant
from agent.core.model import Hierarchy


class _Triggers:
    """The conditions under which a group of related hierarchies must be evaluated again."""

    def __init__(self) -> None:
        self.next_at = FOREVER
        self.is_dirty = self.on_heartbeat = self.on_write = self.on_capacity = False

    def clear(self) -> None:
        self.next_at = FOREVER
        self.is_dirty = self.on_heartbeat = self.on_write = self.on_capacity = False


class Deadlines:
    """The pending deadlines and other triggers of one node, and of each of its hierarchies."""

    def __init__(self) -> None:
        self.next_at = NEVER  # the earliest deadline that has not passed
        self._dirty, self._awaits_heartbeat, self._all_dirty = True, False, True
        self._triggers: dict[HierarchyId, _Triggers] = {}
        self._focus: _Triggers | None = None

    def track(self, hierarchies: tuple[Hierarchy, ...]) -> None:
        """Replace the tracked hierarchies, and mark all of them as dirty."""
        triggers = {spec.name: _Triggers() for spec in hierarchies}
        for spec in hierarchies:
            for other in (*spec.waits_for, *spec.avoid):
                kept, merged = triggers[spec.name], triggers.get(other)
                if merged is not kept:
                    triggers = {name: kept if group is merged else group for name, group in triggers.items()}
        self._triggers, self._focus = triggers, None
        self.mark_dirty()

    def focus(self, name: HierarchyId | None) -> None:
        """Attribute the following triggers to a hierarchy, or with None to the node as a whole."""
        self._focus = None if name is None else self._triggers.get(name)

    # Recording triggers

    def passed(self, deadline: Instant, at: Instant) -> bool:
        """Return whether `deadline` has passed at `at`. If it has not, schedule a step for that instant."""
        if at >= deadline:
            return True
        self.next_at = min(self.next_at, deadline)
        if self._focus is not None and deadline < self._focus.next_at:
            self._focus.next_at = deadline
        return False

    def mark_dirty(self, name: HierarchyId | None = None) -> None:
        """Have a hierarchy evaluated again: the named one, or else the one in focus, or else all."""
        triggers, self._dirty = self._focus if name is None else self._triggers.get(name), True
        if triggers is None:
            self._all_dirty = True
        else:
            triggers.is_dirty = True

    def prevent_skip(self) -> None:
        """Have the node-wide rules evaluated in the next step, without marking a hierarchy as dirty."""
        self._dirty = True

    def reevaluate_unless_skipped(self) -> None:
        """Repeat the evaluation in the next step that is not skipped."""
        if self._focus is not None:
            self._focus.is_dirty = True

    def reevaluate_on_heartbeat(self) -> None:
        """Repeat the evaluation at the next heartbeat, because a decision waits for a lease renewal."""
        self._awaits_heartbeat = True
        if self._focus is not None:
            self._focus.on_heartbeat = True

    def reevaluate_on_write(self) -> None:
        """Repeat the evaluation when the next disk write completes."""
        if self._focus is not None:
            self._focus.on_write = True

    def reevaluate_on_capacity(self) -> None:
        """Repeat the evaluation when another campaign may start."""
        if self._focus is not None:
            self._focus.on_capacity = True

    # Firing triggers

    def handle_heartbeat(self) -> None:
        """Mark the hierarchies that wait for a lease renewal as dirty."""
        if self._awaits_heartbeat:
            for triggers in self._triggers.values():
                triggers.is_dirty = triggers.is_dirty or triggers.on_heartbeat

    def handle_write(self) -> None:
        """Mark the hierarchies that wait for a disk write as dirty."""
        for triggers in self._triggers.values():
            triggers.is_dirty = triggers.is_dirty or triggers.on_write

    # Planning a step

    def can_skip_step(self, at: Instant, *, is_heartbeat: bool) -> bool:
        """Return whether a routine event at `at`, such as a tick or a heartbeat, can change no decision."""
        return at < self.next_at and not self._dirty and not (is_heartbeat and self._awaits_heartbeat)

    def reset(self) -> None:
        """Clear the node's deadline and flags at the start of a step that is not skipped."""
        self.next_at, self._dirty, self._awaits_heartbeat = FOREVER, False, False

    def take_due(self, at: Instant, *, everything: bool) -> list[HierarchyId]:
        """Return the hierarchies to evaluate now and clear their triggers. Those of the others remain."""
        due, everything, self._all_dirty = list[HierarchyId](), everything or self._all_dirty, False
        for name, triggers in self._triggers.items():
            if everything or triggers.is_dirty or at >= triggers.next_at:
                due.append(name)
            else:
                self.next_at = min(self.next_at, triggers.next_at)
                self._awaits_heartbeat = self._awaits_heartbeat or triggers.on_heartbeat
        for name in due:
            self._triggers[name].clear()
        return due

    def awaits_capacity(self, name: HierarchyId) -> bool:
        """Return whether the hierarchy, or a related one, waits until another campaign may start."""
        return self._triggers[name].on_capacity
