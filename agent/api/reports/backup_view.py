"""The form in which the backups of mirrored data pass between `kage`, the agent and its API."""

from typing import Literal

import msgspec

BackupState = Literal["complete", "pending", "failed", "incomplete", "archived"]
# A test only mounts the backup, runs a command of the operator's, or runs the schedule's `test_command`.
VerdictKind = Literal["mount", "command", "schedule"]
KeepReason = Literal[
    "held",
    "archived",
    "locked",
    "in-use",
    "proved",
    "proved-pair",
    "testing",
    "copying",
    "young",
    "stopped",
    "link",
    "former-tag",
    "other-mirrors",
    "expired",
]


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
    test_kind: VerdictKind | None = None  # Release 0.5.0 did not record it.
    missing_mirrors: list[str] = []  # The mirrors that the hierarchy has gained since.
    former_tags: dict[str, str] = {}  # The tag that a renamed mirror had at the time, by its present tag.
    other_volumes: bool = False  # Whether it shares only the cluster's name, and none of its volumes.
    kept_because: KeepReason | None = None  # Set if the schedule keeps it in addition to `keep` backups.

    @property
    def is_routine(self) -> bool:
        """Return whether the schedule has made the backup for the hierarchy's present mirrors."""
        return self.scheduled and not self.missing_mirrors and not self.former_tags
