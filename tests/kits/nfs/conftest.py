from pathlib import Path

import pytest

from recovery_kits.linux import processes
from recovery_kits.nfs import kit as kit_module
from recovery_kits.nfs import server
from tests.kits.nfs.fake_host import FakeNfsHost


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeNfsHost:
    """Return the fake host that the kit acts on. Its protected filesystem is mounted, and no NFS server
    runs.
    """
    machine = FakeNfsHost(tmp_path)

    async def null_call(host: str) -> None:
        assert host == "127.0.0.1"
        if not machine.threads:
            raise ConnectionRefusedError("nobody listens")

    monkeypatch.setattr(server, "read_mounts", lambda: list(machine.mounts))
    monkeypatch.setattr(server, "_is_tracking", lambda: machine.tracked)
    monkeypatch.setattr(processes, "running", machine.running)
    monkeypatch.setattr(processes, "kill_all", machine.end)
    monkeypatch.setattr(kit_module, "null_call", null_call)
    return machine
