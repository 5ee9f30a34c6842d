"""Build a guest's initramfs, which contains busybox, `init.sh` and the modules needed to mount the root.

The format is cpio "newc", as described in the kernel's
Documentation/driver-api/early-userspace/buffer-format.rst.
"""

import stat
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

# The modules needed to reach the root filesystem and the disks. All others are loaded from the package image.
MODULES = ("virtio_pci", "virtio_console", "virtiofs", "overlay", "virtio_blk", "virtio_net")
FOLDERS = ("bin", "dev", "new", "proc", "ro", "rw", "state", "sys", "tools")


@dataclass(frozen=True)
class _Entry:
    name: str
    mode: int
    data: bytes = b""


def initramfs(modules: Path, busybox: Path) -> bytes:
    """Return the initramfs for the kernel whose /lib/modules/VERSION is `modules`. depmod must have run
    there.
    """
    entries = {name: _Entry(name, stat.S_IFDIR | 0o755) for name in FOLDERS}
    init = Path(__file__).with_name("init.sh")
    for name, source in (("init", init), ("bin/busybox", busybox)):
        entries[name] = _Entry(name, stat.S_IFREG | 0o755, source.read_bytes())
    base = f"lib/modules/{modules.name}"
    needs = _dependencies(modules)
    lines = "".join(f"{path}: {' '.join(others)}\n" for path, others in needs.items())
    files = {f"{base}/{path}": (modules / path).read_bytes() for path in needs}
    for name, data in {**files, f"{base}/modules.dep": lines.encode()}.items():
        for folder in reversed(PurePosixPath(name).parents[:-1]):
            entries.setdefault(str(folder), _Entry(str(folder), stat.S_IFDIR | 0o755))
        entries[name] = _Entry(name, stat.S_IFREG | 0o644, data)
    trailer = _Entry("TRAILER!!!", 0)
    return b"".join(_packed(number, entry) for number, entry in enumerate([*entries.values(), trailer], 1))


def _dependencies(modules: Path) -> Mapping[str, list[str]]:
    """Map the path of each module in MODULES, and of each of their dependencies, to the paths it depends
    on.
    """
    depends = {}
    for line in (modules / "modules.dep").read_text().splitlines():
        path, _, others = line.partition(":")
        depends[path] = others.split()
    named = {Path(path).stem.replace("-", "_"): path for path in depends}
    # A module that is not listed is built into the kernel.
    wanted = [named[name] for name in MODULES if name in named]
    # modules.dep also lists transitive dependencies.
    paths = {path for name in wanted for path in (name, *depends[name])}
    return {path: depends[path] for path in sorted(paths)}


def _packed(number: int, entry: _Entry) -> bytes:
    name = entry.name.encode() + b"\0"
    fields = (number, entry.mode, 0, 0, 1, 0, len(entry.data), 0, 0, 0, 0, len(name), 0)
    head = b"070701" + b"".join(b"%08X" % field for field in fields) + name
    return _padded(head) + _padded(entry.data)


def _padded(data: bytes) -> bytes:
    return data + b"\0" * (-len(data) % 4)
