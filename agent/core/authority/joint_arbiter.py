"""Combination of two arbiters into a single voter during an arbiter migration.

Each arbiter stores its own record.

Invariants:
- A node has the joint vote only once both arbiters have recorded it for that node. If one node uses both
  arbiters and another node uses only one, the shared arbiter therefore gives its vote to only one of them.
- The joint vote is not free while either arbiter holds it for another node. A candidate waits for the longer
  of the two recorded durations, counted from the last change to either record.
- A register that only one arbiter stores does not count as stored by the joint arbiter.
"""

from collections.abc import Sequence
from dataclasses import replace

from agent.core.ids import NodeId
from agent.core.messages import ArbiterRecord

VersionedRecord = tuple[
    ArbiterRecord | None, str | None
]  # A record and its version; None if no record exists yet.

_VERSION_SEPARATOR = "\n"  # DynamoDB and S3 versions never contain this character.


def merge_records(stored: Sequence[VersionedRecord], me: NodeId) -> VersionedRecord:
    """Merge the records and versions of all arbiters into the record and version of one logical arbiter.

    If the records differ or one is missing, the merged record has `is_whole=False`.
    """
    if len(stored) == 1:
        return stored[0]
    records = [record for record, _ in stored if record is not None]
    if not records:
        return None, None
    version = _VERSION_SEPARATOR.join(version or "" for _, version in stored)
    first = records[0]
    if len(records) == len(stored) and all(record == first for record in records):
        return first, version
    newest = max(records, key=lambda record: (record.register.term, record.register.revision))
    merged = replace(
        newest,
        term=max(record.term for record in records),
        candidate=_merged_candidate(records, me),
        runs_ms=max(record.runs_ms for record in records),
        long=any(record.long for record in records),
        voter_list=max((record.voter_list for record in records), key=lambda voters: voters.number),
        is_whole=False,
    )
    return merged, version


def _merged_candidate(records: Sequence[ArbiterRecord], me: NodeId) -> NodeId | None:
    """Return the candidate of the merged record, preferring another node that holds either arbiter's vote.

    Such a node prevents `me` from having both votes. If there is none, use the candidate of the newest
    record, so that a vote that reached only one arbiter is requested again in the same term.
    """
    others = [record for record in records if record.candidate not in {None, me}]
    return max(others or records, key=lambda record: (record.term, record.candidate is None)).candidate


def split_version(version: str | None, count: int) -> list[str | None]:
    """Split a version that `merge_records` returned into the versions of the `count` individual arbiters."""
    if version is None or count == 1:
        return [version] * count
    return [part or None for part in version.split(_VERSION_SEPARATOR)]
