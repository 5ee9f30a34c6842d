"""Rebuilds real Debian packages as updates, with a higher version and a change that a client can see."""

import hashlib
import re
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.apps import layers

VERSION_SUFFIX = "+update1"


@dataclass(frozen=True)
class Update:
    """New versions of packages from one source. In `file` of the first package, `new` replaces `old`."""

    packages: tuple[str, ...]
    file: str
    old: bytes
    new: bytes  # In a compiled program, it must be as long as `old`.

    def build(self, layer: Path) -> list[Path]:
        """Return the cached archives that update the packages of a layer, and build the missing ones."""
        query = ["dpkg-query", f"--admindir={layer}/var/lib/dpkg", "--show", "--showformat=${Version}"]
        version = _run(*query, self.packages[0])
        digest = hashlib.sha256(repr((self, version)).encode()).hexdigest()[:8]
        folder = layers.CACHE.resolve() / f"update-{digest}"
        folder.mkdir(exist_ok=True)
        archives = [folder / f"{package}.deb" for package in self.packages]
        for archive in archives:
            if not archive.exists():
                self._rebuild(archive, version)
        return archives

    def _rebuild(self, archive: Path, version: str) -> None:
        with tempfile.TemporaryDirectory(dir=archive.parent) as temporary:
            tree = Path(temporary, "tree")
            _run("dpkg-deb", "--raw-extract", layers.fetch(archive.stem, version), tree)
            control = tree / "DEBIAN/control"
            siblings = "|".join(map(re.escape, self.packages))
            pattern = rf"(?m)(^Version: |(?<![\w-])(?:{siblings}) \(= ){re.escape(version)}"
            control.write_text(re.sub(pattern, rf"\g<0>{VERSION_SUFFIX}", control.read_text()))
            if archive.stem == self.packages[0]:
                self._patch(tree)
            _run("dpkg-deb", "-Znone", "--build", tree, f"{tree}.deb")
            shutil.move(f"{tree}.deb", archive)

    def _patch(self, tree: Path) -> None:
        file = Path(f"{tree}{self.file}")
        before = file.read_bytes()
        if self.old not in before:
            raise layers.InstallationError(f"{self.file} does not contain {self.old!r}")
        after = before.replace(self.old, self.new)
        file.write_bytes(after)
        old_sum, new_sum = (hashlib.md5(data, usedforsecurity=False).hexdigest() for data in (before, after))
        sums = tree / "DEBIAN/md5sums"
        sums.write_text(sums.read_text().replace(old_sum, new_sum))


def _run(*argv: str | Path) -> str:
    return subprocess.run(argv, capture_output=True, text=True, timeout=layers.TIMEOUT_S, check=True).stdout
