"""Stops a recording of release 0.7.0 at a chosen call, in a state that would last only milliseconds.

A guest's copy of that release calls `install`. The test writes "METHOD TEXT" to `ARMED`. The next call of
that method whose arguments contain the text renames the file to `SPRUNG`, and waits for its deletion.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from tests.lab.fine_traps import ARMED, SPRUNG


def install(controls: type) -> None:
    """Put a trap before the methods of the release's `MdControls` that mark the steps of a recording."""
    for name in ("write", "is_in_sync"):
        setattr(controls, name, _with_trap(name, getattr(controls, name)))


def _wait_if_armed(name: str, arguments: str) -> None:
    with suppress(FileNotFoundError):
        wanted, _, text = ARMED.read_text().partition(" ")
        if wanted == name and text in arguments:
            ARMED.rename(SPRUNG)
            while SPRUNG.exists():
                time.sleep(0.05)


def _with_trap(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def call(md: Any, *arguments: object) -> Any:
        if arguments != ("raid_disks", md.read("raid_disks")):
            _wait_if_armed(name, str(arguments))
        return method(md, *arguments)

    return call
