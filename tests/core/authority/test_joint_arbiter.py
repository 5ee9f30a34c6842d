"""Tests of merging the records of two arbiters into one joint vote, which is free only if it is free at
both.
"""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from agent.core.authority.joint_arbiter import VersionedRecord, merge_records, split_version
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import ArbiterRecord, Register

ME, OTHERS = NodeId("a"), (NodeId("b"), NodeId("c"))
RECORDS = st.builds(
    lambda owner, term, runs_ms: ArbiterRecord(
        register=Register(hierarchy=HierarchyId("app"), term=term),
        term=term,
        candidate=owner,
        runs_ms=runs_ms,
    ),
    st.sampled_from((None, ME, *OTHERS)),
    st.integers(0, 3),
    st.integers(0, 2),
)
HELD: st.SearchStrategy[VersionedRecord] = st.tuples(RECORDS, st.sampled_from(('"1-2"', "v3"))) | st.just(
    (None, None)
)


@given(HELD, HELD)
def test_merged_vote_is_taken_if_either_arbiter_votes_for_other_node(
    one: VersionedRecord, other: VersionedRecord
) -> None:
    record, version = merge_records((one, other), ME)
    records = [each for each, _ in (one, other) if each is not None]
    assert split_version(version, 2) == [one[1], other[1]]
    if record is None:
        assert not records
        return
    taken = {each.candidate for each in records} & set(OTHERS)
    assert (record.candidate in taken) == bool(taken)
    assert record.runs_ms == max(each.runs_ms for each in records)
    assert record.term == max(each.term for each in records)
    assert record.is_whole == (one[0] == other[0])


def test_vote_written_to_only_one_arbiter_can_be_retried_in_same_term() -> None:
    register = Register(hierarchy=HierarchyId("app"), term=2)
    before, new = (
        ArbiterRecord(register=register, term=term, candidate=who) for term, who in ((2, None), (3, ME))
    )
    for held in (((new, "2"), (before, "1")), ((before, "1"), (new, "2"))):
        record, _ = merge_records(held, ME)
        assert record is not None
        assert (record.term, record.candidate, record.is_whole) == (3, ME, False)
    given_up = replace(new, candidate=None)
    record, _ = merge_records(((new, "2"), (given_up, "2")), ME)
    assert record is not None
    assert record.candidate is None, "a term that is over isn't asked for again"


@given(HELD)
def test_single_arbiter_record_is_unchanged_by_merge(held: VersionedRecord) -> None:
    assert merge_records((held,), ME) == held
    assert split_version(held[1], 1) == [held[1]]
