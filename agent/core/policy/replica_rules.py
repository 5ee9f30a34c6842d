"""What each node's copy of a mirror is good for, what may be done to it, and the way back to the data.

Keeps:
- only a whole copy is made the truth, and a copy that counts isn't given up while anybody may have it whole;
- the last copy that is known to be complete isn't destroyed, unless `unconvert` has left its data on another
  node as a plain filesystem;
- no copy takes the place of others without a word that names the nodes whose writes may be lost;
- whatever state the copies are in, `way_back` names commands that aren't refused.

Verbs, API, status and command line all ask here. The node that carries a command out asks again, for the
command may come from another version, or from anybody who has the cluster's key. `Register.in_sync` says
whose copies count, each node's kit what its own disk holds (`CopyReport`).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from agent.core.enums import Holds

STOPS_COUNTING = frozenset({"pause", "resync", "full-resync"})  # verbs after which a copy doesn't count
GONE = frozenset({Holds.BLANK, Holds.FOREIGN})  # a disk was replaced, whatever voters know of its copy
_USELESS = GONE | {Holds.PARTIAL}
WHAT = {  # is wrong with a copy
    Holds.PARTIAL: "is incomplete and can't be used",
    Holds.BLANK: "is blank",
    Holds.FOREIGN: "doesn't exist (its disk holds other data)",
    Holds.UNREADABLE: "can't be read",
}


@dataclass(frozen=True, kw_only=True)
class Copy:
    """One node's."""

    node: str
    counts: bool  # the voters know it as one that holds every acknowledged write
    holds: Holds = Holds.UNKNOWN
    present: bool = True  # the node's agent answers
    as_of_s: int = 0  # until when it got every write, in seconds since 1970; 0: unknown

    @property
    def useless(self) -> bool:
        """Whatever was said of it, it can't be used."""
        return self.present and self.holds in _USELESS

    @property
    def good(self) -> bool:
        """It has every acknowledged write, and is there."""
        return self.counts and self.usable

    @property
    def usable(self) -> bool:
        """It is there, and whole as far as anybody can tell."""
        return self.present and self.holds in {Holds.WHOLE, Holds.UNKNOWN}

    @property
    def hidden(self) -> bool:
        """Nobody can look at it: it may be whole."""
        return not self.present or self.holds is Holds.UNREADABLE

    @property
    def state(self) -> str:
        """In a word: "current", "older", "away", or what the disk holds instead."""
        if not self.present:
            return "away"
        if self.good:
            return "current"
        return "older" if self.holds is Holds.WHOLE else self.holds.value


@dataclass(frozen=True, kw_only=True)
class Way:
    """Back to a service with data, while no copy that counts can be used."""

    mend: tuple[str, ...] = ()  # nodes to start or to repair first: they may have more
    command: str = ""  # if what these have is lost for good; "": nobody is there who could do it
    copy: Copy | None = None  # that is used or begun by it


@dataclass(frozen=True, kw_only=True)
class Copies:
    """All of one mirror's."""

    hierarchy: str
    tag: str
    owner: str | None  # of the hierarchy, if its agent answers
    each: tuple[Copy, ...]  # by priority
    filesystem_on: tuple[str, ...] = ()  # nodes whose disks are known to hold a plain ext4 or xfs filesystem

    def of(self, node: str) -> Copy:
        """That node's."""
        return next(copy for copy in self.each if copy.node == node)

    @property
    def counting(self) -> tuple[Copy, ...]:
        """Whose writes somebody would lose; a useless copy has none."""
        return tuple(copy for copy in self.each if copy.counts and not copy.useless)

    @property
    def may_have_more(self) -> tuple[Copy, ...]:
        """Than any that can be used now. Where none counts, as far as is known, it may be who can't tell."""
        return self._known_to_have_more or tuple(copy for copy in self.each if copy.hidden)

    def at_stake(self, node: str) -> tuple[str, ...]:
        """Nodes whose writes may be lost once the copy of `node` is the truth."""
        known = tuple(copy.node for copy in self._known_to_have_more if copy.node != node)
        return known if self._known_to_have_more else self._perhaps_whole(node)

    def way_back(self) -> Way | None:
        """None where a copy can be used that has everything."""
        if any(copy.good for copy in self.each):
            return None
        here = [copy for copy in self.each if copy.present]
        usable = [copy for copy in here if not self._why_not_force(copy)]
        mend = tuple(copy.node for copy in self.may_have_more)
        if usable:
            best = max(usable, key=lambda copy: (copy.holds is Holds.WHOLE, copy.as_of_s))
            return Way(mend=mend, command=self._stopped(f"force {self.tag} {best.node}"), copy=best)
        able = [copy for copy in here if copy.holds is not Holds.UNREADABLE]
        if not able:
            return Way(mend=mend or tuple(copy.node for copy in here))
        # Where one counts, the hierarchy's other mirrors may have everything.
        first = max(able, key=lambda copy: (copy.counts, copy.node == self.owner))
        over = "" if first.holds in {Holds.BLANK, Holds.UNKNOWN} else " --overwrite"
        names = ",".join(self._perhaps_whole(first.node))
        lose = f" --lose-writes-of {names}" if names else ""
        return Way(
            mend=mend, command=self._stopped(f"create {self.tag} {first.node}{over}{lose}"), copy=first
        )

    def why_not(self, verb: str, node: str, *, lose: Collection[str] | None = ()) -> str:
        """Why a verb about that node's copy is refused, with what helps; "": it isn't.

        `lose`: nodes whose writes may be lost, by an operator's word. None: an older agent had that word and
        doesn't hand it on; it is taken for the nodes that can't be asked, and for no copy that can be used.
        """
        copy = self.of(node)
        match verb:
            case "force":
                return self._why_not_force(copy) or self.unnamed(verb, node, lose)
            case "begin":
                return self._why_not_begin(copy) or self.unnamed(verb, node, lose)
            case "unconvert":
                return self._why_not_unconvert(copy, lose or ())
            case "create" | "convert":
                return self._why_not_create(copy, lose or ())
            case "wipe":
                return self._why_not_wipe(copy)
            case _ if verb in STOPS_COUNTING and copy.counts:
                others = any(each.node != node for each in self.counting)
                return "" if others else f"the copy of {node} is the only one that is in sync"
        return ""

    def costs(self, verb: str, node: str) -> str:
        """What is lost by `force`, `create` or `wipe`; "": nothing."""
        if verb != "wipe" and (others := self.at_stake(node)):
            return f"what only {' and '.join(others)} has"
        return "" if verb == "force" or self.of(node).holds is Holds.BLANK else "its disk"

    def unnamed(self, verb: str, node: str, lose: Collection[str] | None) -> str:
        """Whose writes `force` or `begin` would lose, though nobody said that they may be; "": nobody's."""
        names = self.at_stake(node)
        unsaid = [name for name in names if (self.of(name).usable if lose is None else name not in lose)]
        if not unsaid:
            return ""
        command = f"kage mirror {'create' if verb == 'begin' else verb} {self.tag} {node}"
        return (
            f"{' and '.join(unsaid)} may have writes that {node} lacks; if you accept their loss, run on "
            f"{node}: {command} --lose-writes-of {','.join(names)}"
        )

    def _why_not_force(self, copy: Copy) -> str:
        node = copy.node
        if copy.good:
            return f"the copy of {node} is in sync; to use it: kage in-service {self.hierarchy}"
        if copy.holds in WHAT:
            return f"the copy of {node} {WHAT[copy.holds]}"
        if not any(each.counts for each in self.each) and copy.holds is not Holds.WHOLE:
            return f"no copy is in sync yet; first: kage mirror create {self.tag} {node}"
        return ""

    def _why_not_begin(self, copy: Copy) -> str:
        if self.counting:
            return f"the copy of {_names(self.counting)} is in sync already"
        if copy.holds not in WHAT:
            return ""
        create = f"kage mirror create {self.tag} {copy.node}"
        return f"the copy of {self.tag} on {copy.node} {WHAT[copy.holds]}; first: {create}"

    def _why_not_create(self, copy: Copy, lose: Collection[str]) -> str:
        if there := [each for each in self.each if each.good]:
            return (
                f"the copy of {_names(there)} is in sync already; the copies of other nodes are filled "
                "from it"
            )
        whole = [each for each in self.each if each.present and each.holds is Holds.WHOLE]
        if not (born := any(each.counts for each in self.each)):  # no data yet, as far as voters know
            whole = [each for each in whole if each.node not in {copy.node, *lose}]
        perhaps = self._perhaps_whole(copy.node)
        option = f"--lose-writes-of {','.join(perhaps)}"
        if whole:
            newest = max(whole, key=lambda each: each.as_of_s)
            why = f"the copy of {_names(whole)} is complete: kage mirror force {self.tag} {newest.node}"
            return why if born else f"{why}; if you don't need its data, add {option}"
        if missing := [name for name in perhaps if name not in lose]:
            why = f"the copy of {' and '.join(missing)} may be complete: check that node first"
            return f"{why}; if the data there is lost, add {option}"
        if born and self.owner not in {None, copy.node}:
            stop = f"kage out-of-service {self.hierarchy}"
            return f"{self.owner} runs {self.hierarchy}, or tries to; first: {stop}"
        return ""

    def _why_not_unconvert(self, copy: Copy, lose: Collection[str]) -> str:
        """Refuse a copy that may be stale. An absent node may have a newer register than this node."""
        node = copy.node
        if self.owner is not None:
            return (
                f"{self.hierarchy} is in service on {self.owner}; first: kage out-of-service {self.hierarchy}"
            )
        if self.counting and not copy.counts:
            return f"the copy of {node} lacks writes: bring the mirror in service until {node} is in sync"
        absent = tuple(other.node for other in self.each if other.node != node and not other.present)
        newer = absent if copy.counts else self._perhaps_whole(node)
        if missing := [name for name in newer if name not in lose]:
            return (
                f"{' and '.join(missing)} may have writes that {node} lacks: start every node and let the "
                f"copies get in sync; if you accept the loss, add --lose-writes-of {','.join(newer)}"
            )
        return ""

    @property
    def _is_unconverted(self) -> bool:
        """Whether the mirror is stopped everywhere, and an in-sync copy has become a plain filesystem."""
        stopped = self.owner is None and all(copy.present for copy in self.each)
        return stopped and any(
            copy.counts and copy.holds is Holds.FOREIGN and copy.node in self.filesystem_on
            for copy in self.each
        )

    def _why_not_wipe(self, copy: Copy) -> str:
        node, others = copy.node, [each for each in self.each if each.node != copy.node]
        if copy.useless or (copy.counts and self._is_unconverted):
            return ""
        if copy.counts:
            pause = f"kage mirror pause {self.tag} {node}"
            return f"the copy of {node} is in sync; if another copy is in sync too, first: {pause}"
        left = any(each.good or (each.present and each.holds is Holds.WHOLE) for each in others)
        if copy.holds is Holds.WHOLE and not left:
            return f"the copy of {node} is the last copy that is known to be complete"
        if copy.holds is Holds.UNREADABLE and not left:
            return f"the copy of {node} can't be read, and may be the last complete one"
        return ""

    @property
    def _known_to_have_more(self) -> tuple[Copy, ...]:
        """Where something else is on a disk, it may be the wrong disk, by a mistake in the configuration."""
        wrong = (copy for copy in self.each if copy.counts and copy.present and copy.holds is Holds.FOREIGN)
        return (*self.counting, *wrong)

    def _perhaps_whole(self, node: str) -> tuple[str, ...]:
        others = (copy for copy in self.each if copy.node != node)
        return tuple(copy.node for copy in others if copy.hidden or copy.holds is Holds.WHOLE)

    def _stopped(self, verb: str) -> str:
        """While a node owns the hierarchy and fails to run it, nobody else may use another copy."""
        stop = f"kage out-of-service {self.hierarchy} && " if self.owner is not None else ""
        return f"{stop}kage mirror {verb}"


def _names(copies: Collection[Copy]) -> str:
    return " and ".join(copy.node for copy in copies)
