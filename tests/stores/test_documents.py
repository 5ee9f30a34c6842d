"""Tests the reader of stored documents, and the merging of records that arrive during a read."""

import errno
import logging
import os
import random
from itertools import repeat
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from agent.core.text.phrases import message
from agent.decoding import decode_json, decode_msgpack
from agent.guided.unfinished_commands import _read_journals
from agent.readiness.service_records import ServiceRecord
from agent.runtime.record_file import RecordFile
from agent.services.drills.cleanup import Undo
from agent.storage.document_file import DocumentFile
from agent.storage.documents import (
    MAX_SET_ASIDE,
    READ_ATTEMPTS,
    DocumentState,
    inspect_document,
    read_document,
)
from agent.storage.stores import StoreKind
from tests.stores.owners import NAME, OWNERS, locate
from tests.stores.test_every_store import create_owner
from tests.support.waiting import on_loop

SCHEMA = dict[str, int]
STORED = b'{"stored":1}'


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "store.json"
    path.write_bytes(STORED)
    return path


def open_file(path, records, emit=None, timeout_s=60.0):
    file = DocumentFile(
        StoreKind.POOLS, path, SCHEMA, merge=records.update, snapshot=records.copy, timeout_s=60.0, emit=emit
    )
    file._timeout_s = timeout_s
    return file


@pytest.mark.parametrize(
    ("decode", "content"),
    [(decode_json, b'["\xff"]'), (decode_json, b"[" * 200_000), (decode_msgpack, b"\xa1\xff")],
    ids=["JSON", "nesting", "MessagePack"],
)
def test_every_invalid_input_is_a_decode_error(decode, content):
    with pytest.raises(msgspec.DecodeError):
        decode(content)


def test_journal_that_is_not_utf8_is_reported_as_an_unfinished_command(tmp_path):
    locate(StoreKind.PROTECT_JOURNAL, tmp_path).write_bytes(b'{"command": "\xff"}')
    assert _read_journals(tmp_path, ()) == ({NAME: "kage protect …"}, {})


def test_any_truncation_is_damage_and_no_changed_byte_raises(path):
    generator = random.Random(1)
    sample = OWNERS[StoreKind.SERVICE_RECORDS].sample
    for _ in range(100):
        cut = generator.randrange(len(sample))
        path.write_bytes(sample[:cut])
        assert inspect_document(path, SCHEMA).state is DocumentState.DAMAGED
        path.write_bytes(sample[:cut] + generator.randbytes(1) + sample[cut + 1 :])
        document = inspect_document(path, dict[str, ServiceRecord])
        assert (document.content is None) == bool(document.cause)


def test_brief_read_error_is_retried(path, disk):
    disk.errors = repeat(errno.EIO, READ_ATTEMPTS - 1)
    assert read_document(StoreKind.POOLS, path, SCHEMA).content == {"stored": 1}


def test_file_that_was_set_aside_is_never_replaced(path):
    for number in range(MAX_SET_ASIDE + 1):
        path.write_text(f"damage {number}")
        read_document(StoreKind.POOLS, path, SCHEMA)
    assert len({file.read_text() for file in path.parent.iterdir()}) == MAX_SET_ASIDE + 1


@on_loop
async def test_file_of_a_later_release_counts_as_empty_and_stays_until_a_change(path, caplog):
    path.write_bytes(b'{"stored": {"new": 1}}')
    records = {}
    emit = Mock()
    file = open_file(path, records, emit)
    await file.save()
    assert (records, emit.called, str(path) in caplog.text) == ({}, False, True)
    assert path.read_bytes() == b'{"stored": {"new": 1}}'
    records["new"] = 2
    await file.save()
    assert [file.read_bytes() for file in path.parent.iterdir()] == [b'{"new":2}']


@on_loop
async def test_lack_of_descriptors_leaves_the_file_unread_until_a_later_attempt(path, disk):
    records = {"new": 2}
    file = open_file(path, records)
    disk.errors = repeat(errno.EMFILE)
    assert not await file.load()
    assert path.read_bytes() == STORED
    disk.errors = iter(())
    await file.save()
    assert decode_json(path.read_bytes()) == {"stored": 1, "new": 2}


@on_loop
async def test_unreadable_file_that_cannot_be_renamed_counts_as_empty_but_is_not_replaced(
    path, disk, monkeypatch
):
    monkeypatch.setattr(Path, "rename", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
    emit = Mock()
    file = open_file(path, {"new": 2}, emit)
    disk.errors = repeat(errno.EIO)
    assert await file.load()
    with pytest.raises(OSError, match="has not been read"):
        await file.save()
    assert path.read_bytes() == STORED
    assert [call.args[2]["id"] for call in emit.call_args_list] == ["store-unusable"]
    disk.errors = iter(())
    await file.save()
    assert decode_json(path.read_bytes()) == {"stored": 1, "new": 2}


@on_loop
async def test_late_read_blames_no_disk_and_warns_only_of_an_error(path, disk, caplog):
    caplog.set_level(logging.INFO)
    disk.is_responsive.clear()
    disk.errors = repeat(errno.EMFILE)
    file = open_file(path, {}, timeout_s=0.0)
    assert not await file.load()
    disk.is_responsive.set()
    await file._reading
    assert not await file.load()
    await file._reading
    assert [(record.levelname, record.getMessage().rpartition(": ")[2]) for record in caplog.records] == [
        ("INFO", "the read has not ended within 0 s"),
        ("WARNING", os.strerror(errno.EMFILE)),
    ]


@on_loop
async def test_save_during_a_slow_read_is_made_up_for(path, disk):
    disk.is_responsive.clear()
    file = open_file(path, {"new": 2}, timeout_s=0.0)
    with pytest.raises(OSError, match="has not been read"):
        await file.save()
    disk.is_responsive.set()
    await file._reading
    assert decode_json(path.read_bytes()) == {"stored": 1, "new": 2}


@on_loop
async def test_record_file_without_a_merge_function_preserves_what_it_has_not_returned(path, disk):
    disk.is_responsive.clear()
    file = RecordFile(path, SCHEMA)
    file._file._timeout_s = 0.0
    assert await file.load() == {}
    disk.is_responsive.set()
    await file._file._reading
    await file.save({"new": 2})
    assert decode_json(path.read_bytes()) == {"stored": 1, "new": 2}
    assert await file.load() == {"stored": 1, "new": 2}
    await file.save({})
    assert path.read_bytes() == b"{}"


async def begin_slow_read(store, home, disk, content):
    locate(store, home).write_bytes(msgspec.json.encode(content))
    disk.is_responsive.clear()
    owner, file, _ = create_owner(store, home, timeout_s=0.0)
    await OWNERS[store].load(owner)
    return owner, file


@pytest.mark.parametrize("repair", ["none", "passed trial", "operator"])
@on_loop
async def test_failed_trial_that_is_read_late_counts_unless_it_has_been_cleared(repair, tmp_path, disk):
    old = ("a", "ip", "10.1.0.10", 80)
    new = ("b", "ip", "10.1.0.10", 80)
    stored = ServiceRecord(term=1, failure=message("ready"), reached_by=(old,))
    owner, file = await begin_slow_read(StoreKind.SERVICE_RECORDS, tmp_path, disk, {NAME: stored})
    assert owner.view(NAME).since_time is not None, "the node must not claim that it has never served"
    owner.record_success(NAME, new)
    if repair == "passed trial":
        owner.record_service({NAME: True})
    elif repair == "operator":
        await owner._handle_clear_request(NAME)
    disk.is_responsive.set()
    await file._reading
    assert owner._record(NAME).reached_by == (old, new)
    assert (owner._record(NAME).failure is None) == (repair != "none")
    assert owner.view(NAME).since_time is None


@on_loop
async def test_undo_record_that_is_discarded_during_the_read_stays_discarded(tmp_path, disk):
    discarded = Undo(hierarchy="one", term=1, start_s=1, hold_s=1, expiry_s=1)
    stored = [discarded, replace(discarded, hierarchy="two")]
    owner, file = await begin_slow_read(StoreKind.DRILL_UNDO, tmp_path, disk, stored)
    await owner.send(owner._context.me, [discarded], discard=True)
    disk.is_responsive.set()
    await file._reading
    assert decode_json(file.path.read_bytes(), type=list[Undo]) == stored[1:]


@on_loop
async def test_stored_decision_answers_a_question_that_was_repeated_during_the_read(tmp_path, disk):
    owner, file = await begin_slow_read(
        StoreKind.ANNOUNCEMENTS, tmp_path, disk, {"asked": True, "decided": None}
    )
    owner._decisions = {"asked": None, "decided": False}
    disk.is_responsive.set()
    await file._reading
    assert owner._decisions == {"asked": True, "decided": False}


@on_loop
async def test_route_tables_that_are_read_after_a_search_remain_known(tmp_path, disk):
    old = "rtb-00000000000000001"
    new = "rtb-00000000000000002"
    owner, file = await begin_slow_read(
        StoreKind.ROUTE_CACHE, tmp_path, disk, {"of": "query", "tables": [old]}
    )
    await owner.store("eni-1", "vpc-1", (new,))
    disk.is_responsive.set()
    await file._reading
    cached = await owner.load()
    assert (cached.tables, cached.lost) == ((new,), (old,))
