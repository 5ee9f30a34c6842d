"""What a node ends that ends itself: just itself, or the machine that hosts its container.

/proc/sysrq-trigger is the kernel's, which containers share with their machine. This only tells; a node that
must be harmless acts all the same, for another may run its hierarchies by then.
"""

from __future__ import annotations

import os
from enum import Enum
from pathlib import Path

from agent.config.model import SelfFence
from agent.fencing.self_fence import SYSRQ

FIRST = 0xEFFFFFFC  # PID_NS_INIT_INO of linux/nsfs.h: the same on every machine since Linux 3.8
_NAMESPACE = Path("/proc/self/ns/pid")
_BARE = "in a container without a [self_fence] command, a node that fences itself"


class ResetScope(Enum):
    """What goes down with the node; the text is for people."""

    ITSELF = "nothing else"
    HOST = f"{_BARE} resets the machine that hosts it"
    NOTHING = f"{_BARE} can't: {SYSRQ} can't be written to"
    UNKNOWN = f"it is unknown whether this is a container: {_NAMESPACE} can't be read"

    @property
    def wrong(self) -> bool:
        """Whether it is certainly not what it should be."""
        return self in {ResetScope.HOST, ResetScope.NOTHING}


def reach(namespace: int | None, *, has_command: bool, sysrq_usable: bool) -> ResetScope:
    """Decide by the number of this process's PID namespace; None: nobody could tell it.

    A container that shares its machine's process numbers (`--pid=host`) counts as the machine.
    """
    if has_command or namespace == FIRST:
        return ResetScope.ITSELF
    if namespace is None:
        return ResetScope.UNKNOWN
    return ResetScope.HOST if sysrq_usable else ResetScope.NOTHING


def look(setup: SelfFence) -> ResetScope:
    """The same for this process; quick, for it asks no disk."""
    try:
        namespace = os.stat(_NAMESPACE).st_ino  # noqa: PTH116 (called on the event loop, and never waits)
    except OSError:
        namespace = None
    return reach(namespace, has_command=setup.command is not None, sysrq_usable=os.access(SYSRQ, os.W_OK))
