"""Record the files that hold configuration, pool and drill state, and a backup, in configuration/."""

import asyncio
import shutil
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.arbiters import documents
from agent.arbiters.contract import Record
from agent.comm.keys import Keyring
from agent.config.load import load
from agent.core.effects import DurableState
from agent.pools.messages import DesiredState
from agent.pools.replication import StateReplicator
from agent.provision.exchange.bundle import create_bundle
from agent.reconfig import active
from agent.reconfig import history as versions
from agent.services.drills.store import DrillStore
from agent.storage.state import Store
from recovery_kits.registry import kits
from tests.released.recorders.formats import encode_sample
from tests.released.recorders.wire import KEYS
from tests.released.samples import filled

CONFIG = Path(__file__).parents[1] / "files" / "bucket.toml"


def write_configuration(state: Path) -> None:
    """Write the active configuration and keys, the history, the pending-restart marker and a backup."""
    config = replace(load(CONFIG, kits()), source=Path("/etc/kagemusha/cluster.toml"))
    active.save_config(state, config, 1_795_000_000.5)
    Keyring(KEYS).save(state / active.SAVED_KEYS_FILE)
    history = versions.Versions(state / versions.HISTORY_FILE)
    history.load()
    first = versions.Version(number=1, digest="d1", text="# first", time=1_794_000_000.5, node="db-01")
    second = versions.Version(
        number=2, digest=config.digest, text=config.text, time=1_795_000_000.5, node="db-02", applied=True
    )
    history.add(first)
    history.add(second)
    history.save()
    versions.save_pending_restart(state, versions.PendingVersion(second, "applied to all nodes"))
    with tempfile.TemporaryDirectory() as scratch:
        Keyring(KEYS).save(key_file := Path(scratch) / "cluster.key")
        (state / "backup.tar.gz").write_bytes(create_bundle(replace(config, key_file=key_file), state))


async def write_services(state: Path) -> None:
    """Write the pool state, a drill report and a state.db with every field set."""
    agent: Any = SimpleNamespace(state_dir=state, emit=None, rpc=SimpleNamespace(register=lambda *_: None))
    await StateReplicator(agent)._adopt(filled(DesiredState))
    picture = state / "drills" / "20261201-120000-node-lost.svg"
    await DrillStore(agent).save(picture, "<svg/>", encode_sample("drills/NAME.json"))
    store = Store(state / "state.db", "0.1.0")
    await store.load()
    await store.save(filled(DurableState), "a-boot")
    await store.close()


def main(folder: Path) -> None:
    """Write configuration/ and arbiter-record.json."""
    state = folder / "configuration"
    shutil.rmtree(state, ignore_errors=True)
    state.mkdir()
    write_configuration(state)
    asyncio.run(write_services(state))
    (folder / "arbiter-record.json").write_bytes(documents.encode(filled(Record)))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
