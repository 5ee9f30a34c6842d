"""Tests for finding the process that holds a socket while other processes exit."""

import os
from pathlib import Path
from typing import Any

import pytest

from agent.system.processes import procfs
from recovery_kits.linux import sockets


@pytest.mark.parametrize("holder", ["1", "2"])
def test_process_that_exits_during_scan_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, holder: str
) -> None:
    for pid in ("1", "2"):
        (tmp_path / pid / "fd").mkdir(parents=True)
    (tmp_path / holder / "fd/3").symlink_to("socket:[77]")
    (tmp_path / holder / "comm").write_text("server\n")
    exiting = tmp_path / ("2" if holder == "1" else "1") / "fd"
    for name in ("scandir", "listdir"):

        def list_after_exit(path: Path, original: Any = getattr(os, name)) -> Any:  # noqa: B008
            if Path(path) == exiting:
                exiting.rmdir()
            return original(path)

        monkeypatch.setattr(os, name, list_after_exit)
    monkeypatch.setattr(procfs, "ROOT", str(tmp_path))
    found = sockets._find_holder("77", 0)
    monkeypatch.undo()
    assert found == sockets.PortHolder(0, int(holder), "server")
