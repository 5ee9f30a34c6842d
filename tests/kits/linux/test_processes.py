"""Whose processes count as a kit's own."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from recovery_kits.linux import processes


def test_a_process_that_an_ordinary_user_names_like_a_kits_own_is_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else he could pass it off as the server, and hold `remove` up by starting more of them."""
    monkeypatch.setattr(processes, "_PROC", tmp_path)
    me, servers, another = os.getuid(), os.getuid() + 1, os.getuid() + 2
    for user in (me, servers, another):
        folder = tmp_path / str(user + 100)
        folder.mkdir()
        (folder / "comm").write_text("haproxy\n")
        (folder / "cmdline").write_bytes(b"haproxy\0")
        (folder / "stat").write_text("1 (haproxy) " + "0 " * 30)
        # Its program has root's rights, as `su` has: that makes it nobody else's.
        (folder / "status").write_text(f"Name:\thaproxy\\nUid:\t0\nUid:\t{user}\t0\t0\t0\n")
    found = processes.running("haproxy", lambda _each: True, [servers])
    assert sorted(each.pid - 100 for each in found) == [me, servers]
    assert processes.running_as(("setsid", "haproxy"), found[0].__eq__, [servers]) == [("haproxy", found[0])]
