"""Tests of the arbiter's stored record format and its compatibility across releases."""

from dataclasses import replace

import pytest

from agent.arbiters.contract import Record
from agent.arbiters.documents import UnreadableRecordError, UnsupportedFormatError, decode, encode
from agent.core.messages import Register
from tests.arbiters.records import HIERARCHY, NODE_A, NODE_B

RECORD = Record(
    register=Register(
        hierarchy=HIERARCHY, term=7, revision=12, owner=NODE_A, previous=NODE_B, held=True, in_sync=(NODE_A,)
    ),
    voted_for=NODE_A,
    term=7,
    nonce="5f1d",
)
STORED = (  # The first release wrote these bytes. Never change them.
    b'{"kagemusha":1,"record":{"register":{"hierarchy":"app","term":7,"revision":12,"owner":"db-01",'
    b'"previous":"db-02","successor":null,"held":true,"in_sync":["db-01"]},'
    b'"voted_for":"db-01","term":7,"nonce":"5f1d"}}'
)


def test_decode_reads_record_of_first_release() -> None:
    assert decode(STORED, HIERARCHY) == (RECORD, "")


@pytest.mark.parametrize("voted_for", [None, NODE_B])
def test_record_round_trips_through_encode_and_decode(voted_for: None) -> None:
    record = replace(RECORD, voted_for=voted_for)
    assert decode(encode(record), HIERARCHY) == (record, "")


def test_decode_ignores_unknown_field() -> None:
    assert decode(STORED.replace(b'"term":7,"nonce"', b'"term":7,"mood":[1],"nonce"'), HIERARCHY) == (
        RECORD,
        "",
    )


@pytest.mark.parametrize("missing", [b'"voted_for":"db-01",', b'"term":7,"nonce"', b',"nonce":"5f1d"'])
def test_decode_rejects_record_with_missing_vote_field(missing: bytes) -> None:
    """A missing vote field must not be interpreted as a released vote."""
    assert missing in STORED
    cut = b'"nonce"' if missing.endswith(b'"nonce"') else b""
    with pytest.raises(UnreadableRecordError, match="missing required field"):
        decode(STORED.replace(missing, cut), HIERARCHY)


def test_record_with_long_lease_uses_extended_format() -> None:
    held = replace(RECORD, runs_ms=30_100, long=True)
    assert encode(held).startswith(b'{"kagemusha":2,')
    assert encode(RECORD).startswith(b'{"kagemusha":1,')
    assert decode(encode(held), HIERARCHY) == (held, "")


def test_newer_format_is_reported_as_unsupported_not_corrupt() -> None:
    text = "has format 3, but this version of Kagemusha supports only formats 1 and 2"
    with pytest.raises(UnsupportedFormatError, match=text):
        decode(STORED.replace(b'"kagemusha":1', b'"kagemusha":3'), HIERARCHY)


def test_decode_rejects_invalid_utf8() -> None:
    with pytest.raises(UnreadableRecordError):
        decode(STORED.replace(b"5f1d", b"\xff\xfe"), HIERARCHY)
