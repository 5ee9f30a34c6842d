"""The product's reader of each store, with a valid file for it."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import msgspec

from agent.backups.restore import exchange
from agent.backups.restore.staging import StagedCopy, Tree
from agent.cli.lab.undo_log import UndoLog
from agent.executor import standby_records
from agent.guided.hosts import guided_runs
from agent.guided.hosts import record as host_record
from agent.guided.hosts.run_records import load_record
from agent.guided.pinned_plan import load_plan
from agent.health.incidents.reporter import IncidentReporter
from agent.health.space.monitor import SpaceMonitor
from agent.moves.client_paths.verified import VerifiedPaths
from agent.moves.operations.records import OperationRecords
from agent.pools import hooks
from agent.pools.replication import StateReplicator
from agent.protect.data import migration, move
from agent.protect.unprotect.records import load_handover
from agent.readiness.comparison import history
from agent.readiness.essentials.observations import load_observation
from agent.readiness.follow import staging
from agent.readiness.records import ReadinessRecords
from agent.readiness.service_records import ServiceRecords
from agent.reconfig.active import read_saved_config, save_config
from agent.reconfig.history import Versions, read_pending_restart
from agent.runtime.footprints import Footprints
from agent.runtime.self_fencing import LeftRunningFile
from agent.server.backend.sign_outs import SignOuts
from agent.services.account.scheduled_events import ScheduledEventMonitor
from agent.services.account.unused_routes import UnusedRoutes
from agent.services.drills.cleanup import DrillCleanup
from agent.services.drills.store import DrillStore
from agent.storage.stores import StoreKind
from recovery_kits.haproxy import discovery
from recovery_kits.haproxy.forwarding import forwarder
from recovery_kits.haproxy.overrides import Override, OverrideStore
from recovery_kits.haproxy.updates.member_names import MemberNames
from recovery_kits.route.cache import SearchCache
from tests.released.recorders.formats import encode_sample
from tests.support.services import make_config

NAME = "it"  # The samples use this name for their hierarchy.


class Owner(NamedTuple):
    """An object that keeps a store in memory. `create` receives a service context."""

    sample: bytes
    create: Callable[[Any], Any]
    has_sample: Callable[[Any], object]
    load: Callable[[Any], Awaitable[object]] = lambda owner: owner.load()


class Reader(NamedTuple):
    """A blocking function that receives the home and the path of a store, and returns its content."""

    sample: bytes
    read: Callable[[Path, Path], object]


def locate(store: StoreKind, home: Path) -> Path:
    """Return the path of a store's file according to its row, and create the directory."""
    pattern = store.pattern.replace("staged/*", "staged/.kagemusha-restore")
    path = home / pattern.replace("*", NAME)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def make_node() -> Any:
    """Return a core that has one hierarchy, in its first term."""
    node = Mock()
    node.context.machines = {NAME: Mock()}
    node.context.authority.register.return_value.term = 1
    return node


def _log_to(context: Any) -> Callable[[Any], None]:
    return lambda notice: context.emit(notice.kind, notice.severity, notice.phrase)


OWNERS = {
    StoreKind.OPERATIONS: Owner(
        encode_sample("operations.json"),
        lambda context: OperationRecords(
            "a",
            context.cluster,
            Mock(),
            rpc=context.rpc,
            state_dir=context.state_dir,
            runtime_dir=context.state_dir,
            emit=context.emit,
        ),
        lambda owner: owner._records,
    ),
    StoreKind.READINESS: Owner(
        encode_sample("readiness.json"),
        lambda context: ReadinessRecords(
            make_node(), Mock(), state_dir=context.state_dir, feed=Mock(), emit=_log_to(context)
        ),
        lambda owner: owner.shortfalls(NAME),
    ),
    StoreKind.SERVICE_RECORDS: Owner(
        encode_sample("service-records.json"),
        lambda context: ServiceRecords(
            make_node(),
            context.rpc,
            state_dir=context.state_dir,
            config_digest=str,
            on_cleared=Mock(),
            emit=_log_to(context),
        ),
        lambda owner: owner.view(NAME).served_time,
    ),
    StoreKind.FOOTPRINTS: Owner(
        encode_sample("footprints.json"),
        lambda context: Footprints(context, core=Mock(), kits=dict, runtime_dir=context.state_dir),
        lambda owner: owner._records,
    ),
    StoreKind.CLIENT_PATHS: Owner(
        encode_sample("client-paths.json"),
        lambda context: VerifiedPaths(context.state_dir, context.emit),
        lambda owner: owner.keys,
    ),
    StoreKind.ROUTED_ADDRESSES: Owner(
        b'[{"address": "10.1.0.10", "tag_key": "cluster", "tag_value": "test"}]',
        lambda context: UnusedRoutes(context, Mock()),
        lambda owner: owner._recorded,
    ),
    StoreKind.SIGN_OUTS: Owner(
        b'{"token": [1e12, "sato"]}', SignOuts, lambda owner: "token" in owner._entries, SignOuts.revoked
    ),
    StoreKind.INCIDENTS: Owner(
        encode_sample("incidents.json"),
        lambda context: IncidentReporter(
            context,
            Mock(all=list),
            Mock(),
            get_status=Mock(),
            evidence=Mock(),
            conditions=Mock(),
            same_boot=True,
        ),
        lambda owner: owner._ledger.incidents,
        lambda owner: owner._file.load(),
    ),
    StoreKind.LOW_SPACE: Owner(
        encode_sample("low-space.json"),
        lambda context: SpaceMonitor(context, Mock(), dict),
        lambda owner: owner._records,
        lambda owner: owner._file.load(),
    ),
    StoreKind.ANNOUNCEMENTS: Owner(
        b'{"event": true}',
        lambda context: ScheduledEventMonitor(context, moves=Mock(), host_event_due=Mock()),
        lambda owner: owner._decisions,
        ScheduledEventMonitor.load_decisions,
    ),
    StoreKind.POOLS: Owner(encode_sample("pools.json"), StateReplicator, lambda owner: owner.state.pools),
    StoreKind.DRILL_UNDO: Owner(
        encode_sample("drill undo records"),
        lambda context: DrillCleanup(context, Mock(), moves=Mock(), awaits_client_path=Mock()),
        lambda owner: owner._pending,
        lambda owner: owner._file.load(),
    ),
    StoreKind.ROUTE_CACHE: Owner(
        b'{"of": "query", "tables": ["rtb-0123456789abcdef0"]}',
        lambda context: SearchCache(locate(StoreKind.ROUTE_CACHE, context.state_dir), "query", Mock()),
        lambda owner: owner._current.tables,
    ),
}


def _read_versions(_home: Path, path: Path) -> object:
    versions = Versions(path)
    versions.load()
    return versions.all()


def _read_saved_hierarchies(home: Path, _path: Path) -> object:
    save_config(home, make_config(), 0.0)  # The new file inherits the hierarchies of the old one.
    return read_saved_config(home).hierarchies


def _read_standbys(_home: Path, path: Path) -> object:
    factory = Mock(kits={}, build=lambda _config: {"tag": Mock()})
    with patch.multiple(standby_records, parse=Mock(), config_for_node=Mock()):
        return standby_records.StandbyRecords(path.parent, Mock()).removed_kits("a", factory)


def _read_guided_run(_home: Path, path: Path) -> object:
    with patch.object(guided_runs, "_find_state", return_value=("done", None)):
        return guided_runs._describe(path.parent)


def _read_restore_journal(home: Path, _path: Path) -> object:
    with (
        patch.object(Path, "is_mount", return_value=True),
        patch.object(exchange.leftovers, "is_private", return_value=True),
        exchange.Exchange(Mock(roots={"data": home})) as mirrors,
    ):
        mirrors.open()
        return mirrors.journal


def _read_checkpoint(home: Path, path: Path) -> object:
    target = path.parents[1]
    for directory in (home / "backup", target):
        directory.mkdir(exist_ok=True)
        (directory / "file").touch()
    copy = StagedCopy(Tree(home / "backup", ()), target, "backup")
    copy._source = "source"
    return copy.find_checkpoint()


def _read_addresses(_home: Path, path: Path) -> object:
    member = SimpleNamespace(name="web:80", at=SimpleNamespace(host=NAME))
    return MemberNames(Mock(settings=Mock(named_members=lambda: [member])), path)._read()


READERS = {
    StoreKind.UPDATE_HOOK: Reader(encode_sample("errand-POOL.json"), lambda _, path: hooks._read(path)),
    StoreKind.DRILL_REPORT: Reader(
        encode_sample("drills/NAME.json"), lambda home, _: DrillStore(Mock(state_dir=home))._newest()
    ),
    StoreKind.FILE_HISTORY: Reader(
        encode_sample("file-history/NAME.json"),
        lambda _, path: [found for found in history._read_histories(path.parent).values() if found.content],
    ),
    StoreKind.STAGED_SET: Reader(
        encode_sample("staged-files/NAME.committed"), lambda _, path: staging._read(path)
    ),
    StoreKind.CONFIG_HISTORY: Reader(encode_sample("configurations.json"), _read_versions),
    StoreKind.SAVED_CONFIG: Reader(encode_sample("accepted.json"), _read_saved_hierarchies),
    StoreKind.PENDING_RESTART: Reader(
        encode_sample("waiting.json"), lambda home, _: read_pending_restart(home, "text")
    ),
    StoreKind.LEFT_RUNNING: Reader(
        encode_sample("left running"), lambda _, path: LeftRunningFile(path).read()
    ),
    StoreKind.STANDBY: Reader(encode_sample("standby record"), _read_standbys),
    StoreKind.HOST_RECORD: Reader(
        b'{"originals": {"/srv/app": ""}}', lambda home, _: host_record.load_record(home, NAME).originals
    ),
    StoreKind.PROTECT_JOURNAL: Reader(
        encode_sample("protect journal"),
        lambda home, _: migration.load_journal(Mock(options=Mock(state_dir=home)), NAME),
    ),
    StoreKind.OBSERVATION: Reader(
        b'{"read": ["/etc/shells"]}', lambda home, _: load_observation(home, NAME).read
    ),
    StoreKind.MOVED_DATABASE: Reader(encode_sample("moved database"), lambda _, path: move.load_record(path)),
    StoreKind.HANDOVER: Reader(encode_sample("handover"), lambda home, _: load_handover(home, NAME)),
    StoreKind.GUIDED_RUN: Reader(encode_sample("guided run"), _read_guided_run),
    StoreKind.RUN_RECORD: Reader(encode_sample("run record"), lambda _, path: load_record(path)),
    StoreKind.PINNED_PLAN: Reader(encode_sample("pinned plan"), lambda _, path: load_plan(path).steps),
    StoreKind.RESTORE_JOURNAL: Reader(encode_sample("restore journal"), _read_restore_journal),
    StoreKind.RESTORE_CHECKPOINT: Reader(b'{"source": "source"}', _read_checkpoint),
    StoreKind.LAB_UNDO: Reader(
        b'{"vpc_id": "vpc-1", "first_owner": "a"}',
        lambda home, _: UndoLog(home, Mock(vpc_id="vpc-1", nodes=["a"], subnet_ids={})).changes,
    ),
    StoreKind.OVERRIDES: Reader(
        encode_sample("haproxy purges"), lambda _, path: OverrideStore(path, Override).replicated()
    ),
    StoreKind.DISCOVERED_BACKENDS: Reader(
        encode_sample("haproxy members"), lambda _, path: discovery._read(path)
    ),
    StoreKind.BACKEND_ADDRESSES: Reader(encode_sample("haproxy member addresses"), _read_addresses),
    StoreKind.FORWARDING_TABLE: Reader(
        msgspec.json.encode(forwarder.TableRecord(translates=True, protocol=6, endpoints=frozenset())),
        lambda _, path: asyncio.run(forwarder._read_record(path)),
    ),
}
