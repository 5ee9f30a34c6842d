"""Gives the reader of every store a missing, a damaged, an unreadable and a slow file."""

import errno
import re
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.api.requests.hosts import HostError
from agent.cli.lab.errors import LabError
from agent.core.effects import Kind
from agent.guided.steps import StepError
from agent.i18n import in_english
from agent.runtime.record_file import RecordFile
from agent.storage.documents import DamagedDocumentError
from agent.storage.stores import Rule, StoreKind
from agent.system.clock import Clock
from tests.docs import stores_table
from tests.stores.owners import OWNERS, READERS, locate
from tests.support.waiting import on_loop

ROOT = Path(__file__).parents[2]
DAMAGE = {
    "truncated": lambda sample: sample[:-2],
    "not UTF-8": lambda sample: sample.replace(b'"', b'"\xff', 1),
    "failed read": lambda sample: sample,
}
# These modules decode a file that is no store of a node, or that needs its own way of reading.
OTHER_READERS = {
    "agent/aws/partitions.py",  # This and the next two read files of the installation.
    "agent/i18n/__init__.py",
    "agent/i18n/field_help.py",
    "agent/provision/inviter.py",  # This and the next read a file only while it is locked.
    "agent/moves/operations/operation_lock.py",
    "agent/backups/manifest.py",  # The manifest is in a backup, which must not be modified.
    "recovery_kits/container/kit.py",  # The record is written and read by `RuntimeRecord`.
    "recovery_kits/mariadb/installation.py",  # The file belongs to the database.
}


def name_store(store):
    return store.name.lower()


def damage_file(path, sample, fault, disk):
    content = DAMAGE[fault](sample)
    path.write_bytes(content)
    if fault == "failed read":
        disk.errors = repeat(errno.EIO)
    return content


def create_owner(store, home, timeout_s=60.0):
    """Return the owner of a store, its `DocumentFile` and the function that receives its events."""
    context = Mock(state_dir=home, clock=Clock(), peers=[])
    owner = OWNERS[store].create(context)
    file = owner._file._file if isinstance(owner._file, RecordFile) else owner._file
    file._timeout_s = timeout_s
    return owner, file, context.emit


def test_every_row_has_a_reader_under_test():
    assert {*OWNERS, *READERS} == {store for store in StoreKind if store.rule is not Rule.OWN}


def test_every_stored_document_has_a_row():
    sources = {
        str(path.relative_to(ROOT)): path.read_text()
        for package in ("agent", "recovery_kits")
        for path in (ROOT / package).rglob("*.py")
        if "recovery_kits/mirror/" not in str(path)
    }
    decoding = re.compile(r"(?:decode_json|json\.loads?)\(.*\.read(?:_bytes|_text|\(\))")
    assert {name for name, source in sources.items() if decoding.search(source)} == OTHER_READERS
    opening = re.compile(r"\b(?:RecordFile|DocumentFile)\(|\bread_document\(|\(read_document,")
    rows = [
        (name, row)
        for name, source in sources.items()
        if name
        not in {
            "agent/storage/documents.py",
            "agent/storage/document_file.py",
            "agent/runtime/record_file.py",
        }
        for match in opening.finditer(source)
        for row in re.findall(r"StoreKind\.(\w+)", source[match.end() : match.end() + 200])[:1] or [""]
    ]
    assert [name for name, row in rows if not row] == []
    assert {StoreKind[row] for _, row in rows} == {*OWNERS, *READERS}


def test_list_in_the_manual_is_current():
    text = stores_table.PAGE.read_text()
    assert text == stores_table.update(text), "run `make reference`"


@pytest.mark.parametrize("store", OWNERS, ids=name_store)
@on_loop
async def test_owner_takes_a_missing_file_for_empty_without_a_report(store, tmp_path, caplog):
    owner, file, emit = create_owner(store, tmp_path)
    await OWNERS[store].load(owner)
    assert file.is_read
    assert not OWNERS[store].has_sample(owner)
    assert not emit.called
    assert not caplog.text


@pytest.mark.parametrize("fault", DAMAGE)
@pytest.mark.parametrize("store", OWNERS, ids=name_store)
@on_loop
async def test_owner_reports_an_unusable_file_and_sets_it_aside(store, fault, tmp_path, disk, caplog):
    path = locate(store, tmp_path)
    content = damage_file(path, OWNERS[store].sample, fault, disk)
    owner, file, emit = create_owner(store, tmp_path)
    await OWNERS[store].load(owner)
    await file.save()
    assert not OWNERS[store].has_sample(owner)
    assert path.with_name(f"{path.name}.damaged").read_bytes() == content
    assert str(path) in caplog.text
    if store is not StoreKind.ROUTE_CACHE:  # A kit only logs.
        ((kind, _, text),) = (call.args for call in emit.call_args_list)
        assert kind is Kind.STORE_FAILED
        assert str(path) in in_english(text)


@pytest.mark.parametrize("store", OWNERS, ids=name_store)
@on_loop
async def test_owner_continues_during_a_slow_read_and_merges_its_result(store, tmp_path, disk):
    path = locate(store, tmp_path)
    path.write_bytes(OWNERS[store].sample)
    disk.is_responsive.clear()
    owner, file, emit = create_owner(store, tmp_path, timeout_s=0.0)
    await OWNERS[store].load(owner)
    with pytest.raises(OSError, match="has not been read"):
        await file.save()
    assert not OWNERS[store].has_sample(owner)
    assert path.read_bytes() == OWNERS[store].sample
    disk.is_responsive.set()
    await file._reading
    assert OWNERS[store].has_sample(owner)
    assert not emit.called
    successor, _, _ = create_owner(store, tmp_path)
    await OWNERS[store].load(successor)
    assert OWNERS[store].has_sample(successor)


@pytest.mark.parametrize("store", READERS, ids=name_store)
@pytest.mark.usefixtures("disk")
def test_reader_takes_a_missing_file_for_empty_without_a_report(store, tmp_path, caplog):
    assert not READERS[store].read(tmp_path, locate(store, tmp_path))
    assert not caplog.text


@pytest.mark.parametrize("fault", DAMAGE)
@pytest.mark.parametrize("store", READERS, ids=name_store)
def test_reader_names_an_unusable_file_and_follows_its_rule(store, fault, tmp_path, disk, caplog):
    path = locate(store, tmp_path)
    content = damage_file(path, READERS[store].sample, fault, disk)
    if store.rule is Rule.REFUSE or (store.rule is Rule.SET_ASIDE_IF_DAMAGED and fault == "failed read"):
        errors = OSError if fault == "failed read" else (DamagedDocumentError, HostError, LabError, StepError)
        with pytest.raises(errors, match=re.escape(str(path))):
            READERS[store].read(tmp_path, path)
        assert path.read_bytes() == content
        return
    assert not READERS[store].read(tmp_path, path)
    assert str(path) in caplog.text
    if store.rule is not Rule.IGNORE:
        assert Path(f"{path}.damaged").read_bytes() == content


@pytest.mark.parametrize("store", READERS, ids=name_store)
def test_reader_waits_for_a_slow_file(store, tmp_path, disk):
    path = locate(store, tmp_path)
    path.write_bytes(READERS[store].sample)
    disk.is_responsive.clear()
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(READERS[store].read, tmp_path, path)
        assert disk.is_awaited.wait(60)
        disk.is_responsive.set()
        assert reading.result()
