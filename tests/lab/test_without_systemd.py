"""Test of the Debian package on a minimal Debian 12 without systemd, as in containers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import debian, image
from tests.packaging import build_cache
from tests.packaging.scratch import ScratchRoot
from tests.packaging.smoke import run_smoke_test

SYSTEMD = "systemd dbus dbus-bin dbus-daemon openssh-server openssh-client"
PLACES = "/etc/kagemusha /var/lib/kagemusha"


@pytest.fixture
def bare(tmp_path: Path) -> Iterator[ScratchRoot]:
    """Provide the lab's Debian root without systemd, D-Bus and ssh."""
    try:
        debian.BARE.require()
    except image.LabUnavailableError as exc:
        pytest.skip(str(exc))
    with ScratchRoot(tmp_path, debian.BARE.image) as root:
        root.run(f"apt-get purge --yes --allow-remove-essential {SYSTEMD}; apt-get autopurge --yes")
        yield root


def test_package_installs_with_warning_and_purges_cleanly_without_systemd(
    bare: ScratchRoot,
) -> None:
    (package,) = build_cache.current().glob("*.deb")
    said = bare.run(f"apt-get install --yes {bare.copy_in(package)}")
    assert "kagemusha: systemd is missing" in said
    assert bare.run(f"stat --format '%a %U %G' {PLACES}") == "700 root root\n" * 2
    run_smoke_test(bare)
    bare.run("apt-get remove --yes kagemusha")
    assert "cluster.toml" in bare.run(f"ls {PLACES}; ! command -v kage").split()
    bare.run("apt-get purge --yes kagemusha")
    assert bare.run("find / -xdev -name 'kage*'") == ""
