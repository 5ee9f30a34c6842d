"""The JSON encoding of an arbiter record. A format number lets other releases tell whether they can read it.

    {"kagemusha": 1, "record": {"register": {…}, "voted_for": "db-01", "term": 7, "nonce": "…"}}

A reader ignores unknown fields, so a field with a default can be added without changing the number. Any other
change needs a new number, because a reader rejects a format that it does not know. Format 2 is used in two
cases:
- The vote is held for longer than a peer's grant. A reader of format 1 would ignore the duration and take the
  vote over too early.
- The voter list has changed. A reader of format 1 would not notice that its node is no longer a voter.
"""

import msgspec

from agent.arbiters.contract import Record
from agent.core.ids import HierarchyId
from agent.decoding import decode_json

BASE_FORMAT, EXTENDED_FORMAT = 1, 2


class UnreadableRecordError(ValueError):
    """A stored document is not a valid arbiter record for the hierarchy. The message gives the reason."""


class UnsupportedFormatError(UnreadableRecordError):
    """A stored arbiter record has a format that only a later release can read."""


class _Header(msgspec.Struct, frozen=True):
    kagemusha: int


class _Document(msgspec.Struct, frozen=True, omit_defaults=True):
    kagemusha: int
    record: Record
    cluster_id: str = ""  # The `cluster.id` of the writer.


def encode(record: Record, cluster_id: str = "") -> bytes:
    """Encode an arbiter record as JSON, in the lowest format that can express it safely."""
    fits_base_format = not record.long and record.voter_list.number == 0
    return msgspec.json.encode(
        _Document(BASE_FORMAT if fits_base_format else EXTENDED_FORMAT, record, cluster_id)
    )


def decode(content: bytes, hierarchy: HierarchyId) -> tuple[Record, str]:
    """Return the arbiter record of `hierarchy`, and the ID of the cluster that wrote it or "".

    Raise `UnreadableRecordError` if `content` is not such a record.
    """
    try:
        format_number = decode_json(content, type=_Header).kagemusha
        if format_number not in {BASE_FORMAT, EXTENDED_FORMAT}:
            raise UnsupportedFormatError(
                f"the record has format {format_number}, but this version of Kagemusha supports only formats "
                f"{BASE_FORMAT} and {EXTENDED_FORMAT}"
            )
        document = decode_json(content, type=_Document)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise UnreadableRecordError(
            f"the document is corrupt or is not a Kagemusha record: {error}"
        ) from error
    record = document.record
    if record.register.hierarchy != hierarchy:
        raise UnreadableRecordError(f"the record belongs to another hierarchy, {record.register.hierarchy}")
    return record, document.cluster_id
