"""Names and keys by which an agent finds again what an earlier version made or started: always the same."""

import asyncio
import json
import sys
from pathlib import Path

from agent.comm.keys import Keyring
from agent.fencing import guardian
from recovery_kits.lb_health import responder
from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.server.listener import Export
from recovery_kits.mirror.spec import MirrorSpec
from recovery_kits.route53.records import owner_name
from tests.released.recorders.stored import in_aws
from tests.released.recorders.wire import KEYS, PEER

CLUSTER, TAG = "shop", "mirror-dir1"


def names() -> dict[str, str]:
    """Of a cluster called shop."""
    uuid = array_uuid(CLUSTER, TAG)
    place = MirrorSpec(
        tag=TAG, node="db-01", uuid=uuid, name="dir1", disk="/dev/nvme1n1", port=10809,
        own_addresses=("10.0.3.4",), peers={PEER: ("10.0.6.4",)}, dead_after_ms=2_000, slow_after_ms=500,
        runtime=Path("/run/kagemusha/mirror"),
    )  # fmt: skip
    export = Export(name=TAG, device="/dev/nvme1n1", peers=("10.0.6.4",), listen=("10.0.3.4",), port=10809)
    aws = asyncio.run(in_aws())
    return {
        "a mirror's array": str(uuid),
        "a mirror's device": place.device,
        "the kernel's device of another node's copy": place.identifier(PEER),
        "the server of a copy": export.to_json(),
        "a mirror's first secret": Keyring(KEYS).secrets(f"mirror {TAG}")[0].hex(),
        "the owner of a DNS record": owner_name("groupware.example.com", "A"),
        "a vote in DynamoDB": aws["dynamodb"]["Item"]["id"]["S"],
        "a vote in S3": aws["s3"]["Key"],
        "the guardian's process": guardian.NAME,
        "the health check's process": responder.NAME,
    }


def main(folder: Path) -> None:
    """Write found.json."""
    (folder / "found.json").write_text(json.dumps(names(), indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
