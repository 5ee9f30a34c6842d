"""Tests that the current code reads a release's configuration state, pool state, drill reports and
backups.
"""

import asyncio
import json
import shutil
from pathlib import Path

import msgspec
import pytest

from agent.arbiters import documents
from agent.comm import keys
from agent.comm.rpc import PeerRpc
from agent.core.ids import HierarchyId
from agent.pools.replication import StateReplicator
from agent.provision.exchange.bundle import read_bundle
from agent.reconfig import active
from agent.reconfig import history as versions
from agent.runtime.context import ServiceContext
from agent.server.views.drills import Drills
from agent.services.drills.store import DrillStore
from agent.storage.state import Store
from tests.released.checkout import LATER_RELEASES, recorded
from tests.released.plain import missing
from tests.released.recorders.wire import KEY_FILE
from tests.support.services import Unavailable, make_context, reraise

HERE = Path(__file__).parent
pytestmark = pytest.mark.parametrize("commit", LATER_RELEASES)


@pytest.fixture
def state(commit: str, tmp_path: Path) -> Path:
    """Copy the release's state directory, with the key file's mode, which git does not store."""
    copy = Path(shutil.copytree(HERE / commit / "configuration", tmp_path / "state"))
    (copy / "accepted.key").chmod(0o400)
    return copy


def losses(loaded: object, document: bytes) -> list[str]:
    """List the content of a JSON document that the loaded value lacks."""
    return missing(json.loads(msgspec.json.encode(loaded)), json.loads(document))


def single_node(state: Path) -> ServiceContext:
    """Return a minimal service context without peers, which is enough for services to read their files."""
    return make_context("a", state_dir=state, rpc=PeerRpc(Unavailable(), reraise))


def test_active_configuration_and_keys_load(state: Path) -> None:
    assert losses(active.read_saved_config(state), (state / "accepted.json").read_bytes()) == []
    keys.load(state / active.SAVED_KEYS_FILE).save(state / "copy.key")
    assert (state / "copy.key").read_text() == KEY_FILE


def test_configuration_history_loads(state: Path) -> None:
    document = (state / "configurations.json").read_bytes()
    history = versions.Versions(state / versions.HISTORY_FILE)
    history.load()
    assert losses(history.all(), document) == []


def test_pending_restart_is_restored(commit: str, state: Path) -> None:
    pending = versions.read_pending_restart(state, (HERE / commit / "files" / "bucket.toml").read_text())
    assert losses(pending, (state / "waiting.json").read_bytes()) == []


def test_pool_state_loads(state: Path) -> None:
    async def load() -> object:
        replicator = StateReplicator(single_node(state))
        await replicator.load()
        return replicator.state

    assert losses(asyncio.run(load()), (state / "pools.json").read_bytes()) == []


def test_drill_reports_load(state: Path) -> None:
    async def load() -> object:
        context = single_node(state)
        (report,) = (await Drills(context, Unavailable(), DrillStore(context), Unavailable()).all()).drills
        return report

    (path,) = (state / "drills").glob("*.json")
    assert losses(asyncio.run(load()), path.read_bytes()) == []


def test_state_db_with_every_field_loads(commit: str, state: Path) -> None:
    async def load() -> object:
        store = Store(state / "state.db", "9.9.9")
        try:
            return (await store.load()).durable
        finally:
            await store.close()

    assert losses(asyncio.run(load()), recorded(commit, "formats.json")["state.db"]["sample"].encode()) == []


def test_backup_opens_with_configuration_keys_and_history(state: Path, tmp_path: Path) -> None:
    backup = read_bundle(state / "backup.tar.gz", tmp_path / "cluster.toml")
    assert backup.config.text == json.loads((state / "accepted.json").read_text())["text"]
    assert backup.keyring.ids == keys.load(state / "accepted.key").ids
    assert backup.history == (state / "configurations.json").read_bytes()


def test_arbiter_record_of_format_2_decodes_without_loss(commit: str) -> None:
    document = (HERE / commit / "arbiter-record.json").read_bytes()
    assert json.loads(document)["kagemusha"] == 2
    record, _ = documents.decode(document, HierarchyId("hierarchy"))
    assert missing(json.loads(documents.encode(record)), json.loads(document)) == []
