"""Record the names and positions by which a mirror's bitmaps, backups and restores are found later."""

import json
import sys
from pathlib import Path
from typing import Any
from uuid import UUID

from agent.backups import policy as snapshot_policy
from agent.backups import retention as snapshot_retention
from agent.backups.restore import account, exchange
from agent.executor.starts import restore_gate
from recovery_kits.mirror.fine import ram, table
from recovery_kits.mirror.md import blank_space, generation, geometry, host_note

MIRROR_SIZES = (300 << 20, 100 << 30, 1 << 40, 16 << 40)
NOTE = blank_space.BlankSpace(created=1_700_000_000, equal_bytes=1 << 30, unused_slots=2, events_cleared=9)
GENERATION_MARK = generation.GenerationMark(UUID(int=1), 9, 8, is_forced=True, confirmed=((UUID(int=2), 7),))
HOST_NOTE = host_note.HostNote(
    UUID(int=1), "vol0123", unsent_serial=5, requires_tls=True, copied_generation=6
)
SNAPSHOT_TAGS = (
    "CLUSTER",
    "NODE",
    "MIRROR",
    "WHOLE",
    "VOLUMES",
    "SET",
    "SCHEDULED",
    "HOLD",
    "TESTED",
    "COPY_OF",
)


def describe_layout() -> dict[str, Any]:
    """Return the values that the running code uses. The keys never change."""
    return {
        "fine bitmap positions": [
            geometry.fine_position(size, geometry.fine_chunk_bytes(size)) for size in MIRROR_SIZES
        ],
        "fine bitmap end": geometry.FINE_END,
        "RAM slot signature": ram._SIGNATURE.decode(),
        "RAM slot size": table.SLOT_BYTES,
        "blank-space note": blank_space.with_note(bytes(4_096), NOTE).rstrip(b"\0").hex(),
        "generation mark": [generation.MARK_AT, generation.encode_mark(GENERATION_MARK).rstrip(b"\0").hex()],
        "host note": [host_note.NOTE_AT, host_note.encode_host_note(HOST_NOTE).rstrip(b"\0").hex()],
        "snapshot tags": {name: getattr(snapshot_retention, name) for name in SNAPSHOT_TAGS},
        "volume tags": [snapshot_policy.TEMPORARY, account.HIERARCHY, account.INSTANCE],
        "restore marker": str(restore_gate.MARKER),
        "restore files": [str(exchange.MIXED), str(exchange.JOURNAL), str(exchange.STAGED)],
        "prefix of replaced files": exchange.KEPT_PREFIX,
        **{f"restore phase {phase.name}": phase.value for phase in exchange.Phase},
    }


def main(folder: Path) -> None:
    """Write mirror_layout.json."""
    (folder / "mirror_layout.json").write_text(json.dumps(describe_layout(), indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
