"""Record the schema and a sample of each JSON document that agents store or exchange, in formats.json."""

import json
import sys
from pathlib import Path
from typing import Any

import msgspec

from agent.api.reports import DrillReport
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.operation_record import OperationRecord
from agent.api.reports.pools import Order, PoolShown
from agent.api.reports.run_record import RunRecord
from agent.api.requests import follow as following
from agent.api.requests.files import FileContent, FileReport, FileRequest, Manifest, ReturnedFile
from agent.api.requests.hosts import GuidedRun, HostRecord, HostReport, HostRequest
from agent.arbiters.cluster_identity import Fingerprints
from agent.arbiters.contract import Record
from agent.backups import peer_lists
from agent.backups.manifest import BackupManifest
from agent.backups.restore import exchange, staging
from agent.comm import removal
from agent.core.effects import DurableState
from agent.core.messages import Register
from agent.core.state import NodeState
from agent.executor import standby_records
from agent.guided.pinned_plan import PinnedPlan
from agent.health.diagnosis.sharing import CauseList
from agent.health.incidents.ledger import Ledger
from agent.health.space.records import SpaceRecord
from agent.moves import move_targets, stop_obstacles
from agent.moves.blocked_ports import PortRequest
from agent.moves.client_paths.verified import PathKey
from agent.moves.operations.operation_lock import Holder
from agent.plan.pools.gateways import GatewayStatus
from agent.pools import messages, override_sync
from agent.pools.hooks import HookRecord
from agent.protect.data.migration import Journal
from agent.protect.inspection.engines import Server
from agent.protect.unprotect.records import Handover
from agent.provision.aws.record import RecordedItem
from agent.readiness import checker as readiness
from agent.readiness import known_shortfalls, service_records
from agent.readiness import records as readiness_records
from agent.readiness.comparison import needs
from agent.readiness.comparison.history import DifferingBuckets, History, Sides
from agent.readiness.comparison.selinux_settings import Settings
from agent.readiness.comparison.upgrades import OriginQuery, Origins
from agent.readiness.essentials import owner as essentials
from agent.readiness.essentials import used_owner
from agent.readiness.essentials.code import CodeTree
from agent.readiness.essentials.observations import Observation
from agent.readiness.files import search
from agent.readiness.follow.staging import StagedSet
from agent.reconfig import apply, forced_quorum
from agent.reconfig.active import SavedConfig
from agent.reconfig.addresses.survey import AddressQuery, AddressUse
from agent.reconfig.history import PendingVersion, Version
from agent.runtime import approvals, footprints, notice_replication, result, timer_stamps
from agent.server.backend import explain, inspection, sign_outs, topology
from agent.services import what_if
from agent.services.account.unused_routes import RoutedAddress
from agent.services.drills import cleanup as drill_cleanup
from agent.services.drills import runner as drills
from agent.storage.notice_log import LoggedNotice
from recovery_kits.container.kit import MainProcess
from recovery_kits.haproxy import runtime_state
from recovery_kits.haproxy.discovery import DiscoveredBackend
from recovery_kits.haproxy.overrides import Override
from recovery_kits.haproxy.runtime_state import Drain, Placement, RuleOverride
from recovery_kits.haproxy.updates import member_names
from recovery_kits.sdk.bystanders import Bystander
from tests.released.samples import samples
from tests.released.schema import schema


class _DecodedState(what_if._StateResponse, frozen=True):
    """The response of the topic "state", whose last field the planner decodes in a second step."""

    state: NodeState


# The current type of each recorded format. The keys never change.
FORMATS: dict[str, Any] = {
    "state.db": DurableState,
    "events.jsonl": LoggedNotice,
    "configurations.json": list[Version],
    "waiting.json": PendingVersion,
    "accepted.json": SavedConfig,
    "routed-addresses.json": list[RoutedAddress],
    "service-records.json": dict[str, service_records.ServiceRecord],
    "readiness.json": dict[str, readiness_records.ReadinessRecord],
    "restore journal": exchange.Journal,
    "restore checkpoint": staging.Checkpoint,
    "backup manifest": BackupManifest,
    "pools.json": messages.DesiredState,
    "errand-POOL.json": HookRecord,
    "drills/NAME.json": DrillReport,
    "left running": tuple[Register, ...],
    "arbiter record": Record,
    "arbiter marks": Fingerprints,
    "haproxy members": dict[str, DiscoveredBackend],
    "haproxy drains": dict[str, Drain],
    "haproxy rules": dict[str, RuleOverride],
    "haproxy placed": dict[str, Placement],
    "configuration request": apply.ConfigRequest,
    "configuration response": apply.ConfigResponse,
    "address-survey request": list[AddressQuery],
    "address-survey response": dict[str, AddressUse],
    "drill request": drills._DrillRequest,
    "events request": notice_replication._NoticesRequest,
    "events response": notice_replication._NoticesResponse,
    "explain response": explain.Explanation,
    "pool-agree request": messages.DesiredState,
    "pool-agree response": messages.ReplicationResponse,
    "pool-order request": Order,
    "pool-order response": result._WireResult,
    "pool-report request": messages.WorkerReport,
    "pool-report response": messages.Assignment,
    "pool-show response": list[PoolShown],
    "file-notes request": search.SearchRequest,
    "file-notes response": dict[str, list[str]],
    "shared-manifest request": search.SharedManifestRequest,
    "shared-manifest response": search.SharedManifest,
    "essentials request": essentials.EssentialsRequest,
    "essentials response": essentials.Essentials,
    "code-digests request": tuple[str, CodeTree],
    "code-digests response": essentials.CodeFiles,
    "used-paths request": str,
    "used-paths response": used_owner.UsedPaths,
    "examine-paths request": used_owner.Inquiry,
    "examine-paths response": used_owner.OwnerFacts,
    "observed/NAME.json": Observation,
    "selinux response": Settings,
    "readiness response": list[readiness.StandbyCheck],
    "relied-on request": str,
    "relied-on response": list[needs.Fingerprint],
    "state response": _DecodedState,
    "task-answer request": approvals.Decision,
    "task-answer response": result._WireResult,
    "tasks response": list[approvals.Task],
    "client-paths.json": list[PathKey],
    "incidents.json": Ledger,
    "sign-outs.json": sign_outs._Entries,
    "drill undo records": list[drill_cleanup.Undo],
    "standby record": standby_records._Record,
    "container main process": MainProcess,
    "haproxy member addresses": member_names._Addresses,
    "haproxy replicated overrides": runtime_state._Replicated,
    "haproxy purges": dict[str, Override],
    "removal notice": removal._Notice,
    "gateway-status request": str,
    "gateway-status response": GatewayStatus,
    "balancer-overrides request": override_sync.Pull,
    "balancer-overrides response": str,
    "check-access request": str,
    "check-access response": list[str],
    "check-outage request": str,
    "check-outage response": list[str],
    "check-failures request": move_targets._FailureRequest,
    "check-failures response": list[str],
    "probe-clients request": str,
    "diagnoses request": CauseList,
    "probe-ports request": PortRequest,
    "probe-ports response": list[int],
    "free-space request": list[SpaceRecord],
    "free-space response": list[SpaceRecord],
    "low-space.json": list[SpaceRecord],
    "check-start request": str,
    "check-start response": list[str],
    "begin-sequence request": bool,
    "begin-sequence response": bool,
    "waive-return request": str,
    "waive-return response": bool,
    "clear-trial request": str,
    "backup-lists response": list[peer_lists.BackupList],
    "clear-trial response": bool,
    "connections response": bool,
    "drill-undo request": drill_cleanup._UndoRequest,
    "flows response": bool,
    "force-quorum request": forced_quorum._ForceRequest,
    "force-quorum response": forced_quorum._ForceResponse,
    "kit-samples request": list[str],
    "kit-samples response": dict[str, inspection.KitSample],
    "protocol-version response": int,
    "resource-activity request": inspection.ActivityQuery,
    "resource-activity response": inspection.Activity,
    "timer-stamp request": timer_stamps.Stamp,
    "timer-stamp response": float,
    "shortfalls request": known_shortfalls._Announcement,
    "file-origins request": OriginQuery,
    "file-origins response": Origins,
    "files request": FileRequest,
    "files response": FileReport,
    "footprints.json": dict[str, footprints.Records],
    "footprints request": str,
    "footprints response": footprints.OwnerReport,
    "file-manifest request": str,
    "file-manifest response": Manifest,
    "file-content request": tuple[str, str],
    "file-content response": FileContent,
    "file-return request": ReturnedFile,
    "file-return response": FileReport,
    "file-digests request": tuple[str, list[str]],
    "file-digests response": DifferingBuckets,
    "file-versions request": Sides,
    "file-versions response": Sides,
    "file-history/NAME.json": History,
    "follow-list request": following.Query,
    "follow-list response": following.Listing,
    "follow-proof request": following.Query,
    "follow-proof response": following.Proof,
    "follow-reliance request": following.Query,
    "follow-reliance response": following.Proof,
    "follow-now request": str,
    "follow-file request": following.Query,
    "follow-file response": FileContent,
    "follow-preview request": following.PreviewRequest,
    "follow-preview response": following.Preview,
    "staged-files/NAME.committed": StagedSet,
    "host request": HostRequest,
    "host response": HostReport,
    "host record": HostRecord,
    "guided run": GuidedRun,
    "pinned plan": PinnedPlan,
    "run record": RunRecord,
    "AWS set-up record": list[RecordedItem],
    "protect journal": Journal,
    "moved database": Server,
    "handover": Handover,
    "operations.json": dict[str, list[OperationRecord]],
    "operations request": list[OperationRecord],
    "operations response": list[OperationRecord],
    "operation lock": Holder,
    "sign-outs request": sign_outs._Entries,
    "sign-outs response": sign_outs._Entries,
    "conditions response": list[ConditionView],
    "stop-bystanders request": str,
    "stop-bystanders response": list[Bystander],
    "stop-obstacles request": list[str],
    "stop-obstacles response": list[stop_obstacles.Obstacle],
    "reply-part request": tuple[str, int],
    "takeover-changes request": needs.ChangesRequest,
    "takeover-changes response": needs.Changes,
    "topology response": topology.NodeFacts,
    "worker-maintenance request": Order,
    "worker-maintenance response": result._WireResult,
}


def encode_sample(name: str) -> bytes:
    """Encode a document of the named format with every field set."""
    return msgspec.json.encode(next(samples(FORMATS[name])))


def main(folder: Path) -> None:
    """Write formats.json, one format per line."""
    lines = [
        f"{json.dumps(name)}: {json.dumps({'sample': encode_sample(name).decode(), 'schema': schema(hint)})}"
        for name, hint in FORMATS.items()
    ]
    (folder / "formats.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
