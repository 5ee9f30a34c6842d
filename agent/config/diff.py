"""What it takes to put a new configuration in the place of the one in force.

Keeps:
- nothing in service anywhere in the cluster is forgotten, or started a second time under another name:
  a resource is what it touches, not what it is called;
- what a resource in service touches goes to no other hierarchy: another node could start that before this one
  has let go of it;
- what goes on running is removed as it was restored: whoever changes what it touches takes it out first;
- what rests on a resource that would have to stop isn't stopped for it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from agent.config.model import Config, ResourceSetup
from agent.config.resolve.membership import implied_region
from agent.config.tables import PRESETS
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Cluster, Hierarchy, Resource, Thing

_RESTART = "restart the agent: systemctl restart kagemusha; applications keep running"
_RESTART_ALL = (
    "nodes that differ in it could both have a majority: undo the change, apply it to all nodes "
    "(kage config apply FILE), or take every hierarchy out of service, then restart all agents"
)
_BY_PRESET = ("cluster.heartbeat_interval", "cluster.dead_after")
# By replicated kit: the optional parameters that may change while the resource is in service.
_CHANGEABLE_IN_SERVICE = {"mirror": ("comm_path", "bitmap_chunk_kib")}


@dataclass(frozen=True)
class InService:
    """A hierarchy that runs, or may run."""

    node: NodeId
    tags: Collection[Tag]  # the resources that are, or may be, in service there


@dataclass(frozen=True)
class Plan:
    """What a new configuration means for what is there. No `refusals`: it may come into force."""

    restarts: tuple[str, ...]  # what a starting agent takes up alone
    stops: tuple[str, ...]  # what a starting agent takes up, too, but only while nothing is in service
    refusals: tuple[str, ...]  # what can't be done to what is in service, and then what can be done
    replaced: tuple[Tag, ...]  # taken out of service, and started with other parameters
    removed: tuple[Tag, ...]  # taken out of service, and forgotten
    retuned: tuple[Tag, ...]  # the same things in other ways: they go on running
    grown: tuple[Tag, ...]  # they touch more than before: they go on running, and the rest is restored

    @property
    def retiring(self) -> tuple[Tag, ...]:
        """What has to be out of service before it comes into force."""
        return (*self.replaced, *self.removed)

    @property
    def changed(self) -> tuple[Tag, ...]:
        """The resources that are others from then on."""
        return (*self.replaced, *self.retuned, *self.grown)


def plan(old: Config, new: Config, running: Mapping[HierarchyId, InService]) -> Plan:
    """Compare two configurations, as far as `running` says that it matters."""
    by_vote = Quorum.MAJORITY in (old.cluster.quorum, new.cluster.quorum)
    before, after = _settings(old), _settings(new)
    changed = {
        what: agreed and by_vote for what, (_, agreed) in before.items() if after[what] != before[what]
    }
    gained = _gained(old, new)
    if _preset(old) != _preset(new) and None not in (_preset(old), _preset(new)):
        times = [changed.pop(what) for what in _BY_PRESET if what in changed]
        changed["cluster.preset"] = any(times)
    found = [
        _Comparison(old, new, each, running=running[each.name], gained=gained)
        for each in old.cluster.hierarchies
        if each.name in running
    ]
    return Plan(
        restarts=tuple(f"{what} changed; {_RESTART}" for what, agreed in changed.items() if not agreed),
        stops=tuple(f"{what} changed; {_RESTART_ALL}" for what, agreed in changed.items() if agreed),
        refusals=tuple(text for each in found if each.refusals for text in (*each.refusals, each.way_out)),
        replaced=tuple(tag for each in found for tag in each.replaced),
        removed=tuple(tag for each in found for tag in each.removed),
        retuned=tuple(tag for each in found for tag in each.retuned),
        grown=tuple(tag for each in found for tag in each.grown),
    )


def unlike(theirs: Cluster, mine: Cluster) -> tuple[HierarchyId, ...]:
    """The hierarchies of which a resource is another one in these two configurations."""
    before = {(spec.name, each.tag): each for spec in theirs.hierarchies for each in spec.resources}
    return tuple(
        spec.name
        for spec in mine.hierarchies
        if any(
            _is_another(before[spec.name, each.tag], each)
            for each in spec.resources
            if (spec.name, each.tag) in before
        )
    )


def _is_another(before: Resource, now: Resource) -> bool:
    """It would have to be stopped and started. One that touches more than before goes on."""
    return before.kit != now.kit or not set(now.touches) >= set(before.touches)


def _may_change_in_service(before: ResourceSetup, after: ResourceSetup, node: NodeId) -> bool:
    """Return whether a replicated resource differs only in parameters that may change in service."""
    old, new = before.parameters.get(node), after.parameters.get(node)
    if before.kit != after.kit or before.kit not in _CHANGEABLE_IN_SERVICE or old is None or new is None:
        return False
    unset = dict.fromkeys(_CHANGEABLE_IN_SERVICE[before.kit])
    return bool(replace(old, **unset) == replace(new, **unset))


def _preset(config: Config) -> str | None:
    """The preset whose times a configuration has."""
    return next((name for name, each in PRESETS.items() if each == config.cluster.heartbeat), None)


def _settings(config: Config) -> Mapping[str, tuple[object, bool]]:
    """What an agent takes up once, and whether grants are safe only if all nodes hold it alike."""
    cluster = config.cluster
    return {
        "cluster.name": (cluster.name, config.arbiter is not None),  # whose records go by it
        "the nodes": (sorted(cluster.nodes), True),
        "cluster.replaced": (sorted(cluster.replaced), True),  # other voters under the same names
        "the comm paths": (config.paths, False),
        "cluster.workers": (config.guests, False),
        "cluster.key_file": (config.key_file, False),
        "cluster.heartbeat_interval": (cluster.heartbeat.interval_ms, False),
        "cluster.dead_after": (cluster.heartbeat.dead_after_ms, True),
        "cluster.quorum": (cluster.quorum, True),
        "cluster.witnesses": (sorted(cluster.witnesses), False),  # their votes are those of nodes
        "[arbiter]": (
            (config.arbiter, implied_region(config.arbiter, config.aws.region), config.former_arbiter),
            True,
        ),
        "cluster.takeover_margin": (cluster.takeover_margin_ms, True),
        "cluster.stop_within": (cluster.stop_within_ms, True),
        "cluster.on_authority_lost": (cluster.on_authority_lost, False),
        "[fencing]": ((cluster.fencing, config.fencing_levels), False),
        "[self_fence]": (config.self_fence.command, False),  # the guardian was told what to do
        "[watchdog]": (config.watchdog, False),
        "[aws]": (config.aws, False),  # calls under way would lose their session, and look like failures
    }


def _gained(old: Config, new: Config) -> Mapping[Thing, Collection[Hierarchy]]:
    """What resources of these hierarchies touch, and didn't before."""
    had = {each.tag: each.touches for spec in old.cluster.hierarchies for each in spec.resources}
    found = defaultdict[Thing, list[Hierarchy]](list)
    for spec in new.cluster.hierarchies:
        for each in spec.resources:
            for thing in set(each.touches).difference(had.get(each.tag, ())):
                found[thing].append(spec)
    return found


class _Comparison:
    """One hierarchy that is in service, as it is and as it would be."""

    def __init__(
        self,
        old: Config,
        new: Config,
        spec: Hierarchy,
        *,
        running: InService,
        gained: Mapping[Thing, Collection[Hierarchy]],
    ) -> None:
        self._old, self._new, self._spec, self._running, self._gained = old, new, spec, running, gained
        self.refusals = list[str]()
        self.replaced, self.removed = list[Tag](), list[Tag]()
        self.retuned, self.grown = list[Tag](), list[Tag]()
        self._after = next((each for each in new.cluster.hierarchies if each.name == spec.name), None)
        self._then = spec.name if self._after is not None else self._new_name()
        if self._after is None:
            self._refuse(spec.name, self._gone())
        elif running.node not in self._after.nodes:
            self._refuse(spec.name, f"{running.node} may not run it any more")
        elif new.cluster.replaced.count(running.node) > old.cluster.replaced.count(running.node):
            self._refuse(spec.name, f"another machine would take the place of {running.node}")
        else:
            for each in spec.resources:
                if each.tag in running.tags:
                    self._compare(each, self._after)
            self._spare_what_rests_on_them()

    def _refuse(self, what: str, why: str) -> None:
        self.refusals.append(f"{what} is in service on {self._running.node}, and {why}")

    @property
    def way_out(self) -> str:
        """How such a change is made all the same, or not."""
        name, then = self._spec.name, self._then
        if to := self._elsewhere():
            move = f"kage in-service {name} --node {to}"
            return f"undo the change, or move {name} first: {move}; then make the change again"
        stop = f"undo the change, or stop {name} for it: kage out-of-service {name}"
        again = "then kage config apply FILE (or kage config reload on every node)"
        return f"{stop}, {again}" + (f", then kage in-service {then}" if then is not None else "")

    def _elsewhere(self) -> NodeId | None:
        """Where it can run before the change and after it, if its node alone is in the way."""
        if self._after is None or self._running.node in self._after.nodes:
            return None
        return next((node for node in self._after.nodes if node in self._spec.nodes), None)

    def _gone(self) -> str:
        if self._then is None:
            return "the new configuration doesn't have it"
        return f"the new configuration calls it {self._then}: a hierarchy keeps its name while it runs"

    def _new_name(self) -> HierarchyId | None:
        """The new hierarchy that touches the same things."""
        known = {each.name for each in self._old.cluster.hierarchies}
        things = {thing for each in self._spec.resources for thing in each.touches}
        for each in self._new.cluster.hierarchies:
            if each.name not in known and any(things.intersection(one.touches) for one in each.resources):
                return each.name
        return None

    def _compare(self, before: Resource, after: Hierarchy) -> None:
        tag, node = before.tag, self._running.node
        now = next((each for each in after.resources if each.tag == tag), None)
        if now is None:
            self._compare_gone(before, after)
            return
        if self._hands_on(before):
            return
        was, will_be = self._old.resources[tag], self._new.resources[tag]
        if (was.kit, was.parameters.get(node)) == (will_be.kit, will_be.parameters.get(node)):
            return
        if before.replicated and not _may_change_in_service(was, will_be, node):
            self._refuse(tag, "it holds data: its parameters can't change while it runs")
        elif _is_another(before, now):
            self.replaced.append(tag)
        elif set(now.touches) == set(before.touches):
            self.retuned.append(tag)
        else:
            self.grown.append(tag)

    def _compare_gone(self, before: Resource, after: Hierarchy) -> None:
        home = next((each.name for each in self._new.cluster.hierarchies if before.tag in _tags(each)), None)
        if home is not None:
            self._refuse(before.tag, f"moves from hierarchy {self._spec.name} to {home}")
        elif renamed := _same(
            before.touches, [each for each in after.resources if each.tag not in _tags(self._spec)]
        ):
            self._refuse(
                before.tag,
                f"the new configuration calls it {renamed}: a resource keeps its tag while it runs",
            )
        elif not self._hands_on(before):
            self.removed.append(before.tag)

    def _hands_on(self, before: Resource) -> bool:
        """Refuse it where another hierarchy gets what this resource touches."""
        for thing in before.touches:
            for other in self._gained.get(thing, ()):
                if other.name != self._spec.name and (not thing.local or self._running.node in other.nodes):
                    self._refuse(
                        before.tag, f"{thing.name} goes from hierarchy {self._spec.name} to {other.name}"
                    )
                    return True
        return False

    def _spare_what_rests_on_them(self) -> None:
        """Refuse to stop what would have to stop only because of what it rests on."""
        going = [*self.replaced, *self.removed]
        rests_on: dict[Tag, set[Tag]] = {}
        for each in self._spec.resources:  # children first
            below = set(each.depends_on).union(*(rests_on[child] for child in each.depends_on))
            rests_on[each.tag] = below
        for tag in going:
            above = [each for each in rests_on if tag in rests_on[each] and each not in going]
            if spared := [each for each in above if each in self._running.tags]:
                what = "the new configuration doesn't have it" if tag in self.removed else "it changes"
                self._refuse(tag, f"{what}, and {', '.join(spared)} would have to stop for that")
                if tag in self.removed:
                    self.refusals.append(
                        f"to avoid the stop: keep {tag} in the file, but remove it from every depends_on; "
                        "run kage config reload on every node; then delete it"
                    )


def _tags(hierarchy: Hierarchy) -> set[Tag]:
    return {each.tag for each in hierarchy.resources}


def _same(things: Collection[Thing], resources: Collection[Resource]) -> Tag | None:
    """The resource that touches one of these."""
    return next((each.tag for each in resources if set(things).intersection(each.touches)), None)
