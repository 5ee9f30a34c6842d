"""The form in which the backups of mirrored data pass between `kage`, the agent and its API."""

from __future__ import annotations

from typing import Literal

import msgspec

BackupState = Literal["complete", "pending", "failed", "incomplete", "archived"]


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """One EBS snapshot, or a set of them, that holds the mirrors of a hierarchy at one instant."""

    id: str  # The ID of the set, or of the only snapshot.
    hierarchy: str
    region: str
    taken_time: float  # The instant of the data. A copy has that of its original.
    state: BackupState  # Only a complete backup can be restored.
    snapshots: dict[str, str]  # By mirror. Mirrors that share a volume share a snapshot.
    scheduled: bool = False  # Whether the schedule made it, and so will delete it.
    held: bool = False  # Whether retention spares it.
    tested_time: float | None = None
    test_passed: bool | None = None
