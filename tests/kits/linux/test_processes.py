"""Tests that a kit's process lookup matches only the processes of the expected users."""

import os
from pathlib import Path

import pytest

from agent.system.processes import procfs
from recovery_kits.linux import processes
from tests.support.fake_proc import format_stat


def test_lookup_ignores_same_named_process_of_other_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise any user could impersonate the server, and delay `remove` by starting more such processes."""
    monkeypatch.setattr(procfs, "ROOT", str(tmp_path))
    me, servers, another = os.getuid(), os.getuid() + 1, os.getuid() + 2
    for user in (me, servers, another):
        folder = tmp_path / str(user + 100)
        folder.mkdir()
        (folder / "comm").write_text("haproxy\n")
        (folder / "cmdline").write_bytes(b"haproxy\0")
        (folder / "stat").write_text(format_stat(user + 100, "haproxy"))
        # The effective UID is root, as for `su`. Only the real UID determines the owner.
        (folder / "status").write_text(f"Name:\thaproxy\\nUid:\t0\nUid:\t{user}\t0\t0\t0\n")
    found = processes.running("haproxy", lambda _each: True, [servers])
    assert sorted(each.pid - 100 for each in found) == [me, servers]
    assert processes.running_as(("setsid", "haproxy"), found[0].__eq__, [servers]) == [("haproxy", found[0])]
