"""Protocols for code that works with both namespace machines and virtual machines."""

import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Protocol


class ProcessLike(Protocol):
    """A background process on a namespace machine or a virtual machine."""

    def send(self, number: signal.Signals, /) -> None: ...
    def stop(self, timeout_s: float = ..., /) -> None: ...


class MachineLike(Protocol):
    """The interface that namespace machines and virtual machines have in common."""

    name: str
    logs: Path

    @property
    def on(self) -> bool: ...
    def run(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        stdin: str = "",
        timeout_s: float = ...,
        check: bool = True,
    ) -> str: ...
    def spawn(self, *argv: str, log: str, env: Mapping[str, str] | None = None) -> ProcessLike: ...
    def power_off(self) -> None: ...
    def everything(self) -> list[int]: ...
