"""Two arbiters whose votes count as one, while the one takes the place of the other.

Each holds a record of its own. Keeps:
- their vote is had once each of them has written it down for this node. So of two nodes, of which one goes by
  both and the other by one of them, that one arbiter has given it to one alone;
- while either holds it for somebody else it isn't free: for as long as the longer record says, from the
  last change of either on;
- a register that only one of them holds isn't known to them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from agent.core.ids import NodeId
from agent.core.messages import ArbiterRecord

Held = tuple[ArbiterRecord | None, str | None]  # a record and its version; None: there is none yet

_BETWEEN = "\n"  # in no version that DynamoDB or S3 gives


def joined(held: Sequence[Held], me: NodeId) -> Held:
    """What all of them hold, as if one did."""
    if len(held) == 1:
        return held[0]
    records = [record for record, _ in held if record is not None]
    if not records:
        return None, None
    version = _BETWEEN.join(version or "" for _, version in held)
    first = records[0]
    if len(records) == len(held) and all(each == first for each in records):
        return first, version
    newest = max(records, key=lambda each: (each.register.term, each.register.revision))
    together = replace(
        newest,
        term=max(each.term for each in records),
        candidate=_holder(records, me),
        runs_ms=max(each.runs_ms for each in records),
        long=any(each.long for each in records),
        voter_list=max((each.voter_list for each in records), key=lambda each: each.number),
        is_whole=False,
    )
    return together, version


def _holder(records: Sequence[ArbiterRecord], me: NodeId) -> NodeId | None:
    """Whoever else has the vote of one of them, and so keeps this node from having both.

    Without one it is the newest's: a vote that reached one of them alone is asked for again in its term.
    """
    others = [each for each in records if each.candidate not in {None, me}]
    return max(others or records, key=lambda each: (each.term, each.candidate is None)).candidate


def parted(version: str | None, count: int) -> list[str | None]:
    """The version of each, of one that `joined` gave."""
    if version is None or count == 1:
        return [version] * count
    return [each or None for each in version.split(_BETWEEN)]
