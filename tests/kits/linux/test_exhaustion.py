"""Tests that a kit does not report a device as missing when the host has run out of file descriptors."""

import errno
from collections.abc import Callable
from pathlib import Path
from uuid import UUID

import pytest

from recovery_kits.eni.link import find_link
from recovery_kits.mirror.md import sysfs


@pytest.mark.parametrize("call", ["iterdir", "open"])
@pytest.mark.parametrize(
    "find",
    [
        lambda root: sysfs.find(UUID(int=1), "vda", root / "sys/class/net"),
        lambda root: find_link(root, "0a:1b:2c:3d:4e:5f"),
    ],
    ids=["mirror", "eni"],
)
def test_device_lookup_raises_on_descriptor_exhaustion(
    find: Callable[[Path], object], call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(*_arguments: object, **_options: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    (tmp_path / "sys/class/net/md0/device").mkdir(parents=True)
    monkeypatch.setattr(Path, call, none_left)
    if call == "iterdir":
        monkeypatch.setattr(Path, "glob", lambda *_: iter(()))  # `glob` hides the error.
    with pytest.raises(OSError, match="Too many open files"):
        find(tmp_path)
