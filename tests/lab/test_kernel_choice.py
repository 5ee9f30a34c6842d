"""Tests that `make lab` falls back to Linux 6.1 if the newest User-Mode Linux is unusable, and says so."""

import shutil
import subprocess

import pytest

from tests.lab import image, kernel_choice, kernels
from tests.lab.lab import VmLab
from tests.lab.uml import UmlGuest

pytestmark = pytest.mark.cluster

CANDIDATE = "trixie"  # This suite's kernel takes the same options as the host's, which stands in for it.


@pytest.fixture
def candidate(built, monkeypatch, tmp_path):
    """Provide the directory of a fetched kernel that works, in a build directory of the test's own."""
    shutil.copy(image.BUILD / "built", tmp_path)
    monkeypatch.setattr(image, "BUILD", tmp_path)
    monkeypatch.setattr(kernels, "NEWEST_SUITE", CANDIDATE)
    monkeypatch.delenv("KAGE_UML", raising=False)
    home = tmp_path / "kernels" / CANDIDATE / "user-mode-linux"
    (home / "tree/usr").mkdir(parents=True)
    for name in ("bin", "lib", "lib64"):
        (home / "tree/usr" / name).symlink_to(f"/usr/{name}")
    shutil.copy(image.UML_INITRAMFS, home / "initramfs")
    shutil.copy(tmp_path / "built", home)
    return home


def choose_again(capsys):
    """Assert that an earlier choice of the candidate is replaced by Linux 6.1, and return the warning."""
    kernels.write_default_suite(CANDIDATE)
    kernel_choice.choose()
    assert kernels.read_default_suite() == kernels.STABLE_SUITE
    output, warning = capsys.readouterr()
    assert "guests boot User-Mode Linux 6.1." in output
    assert "falling back" in warning
    return warning


def test_kernel_that_passes_its_trial_is_chosen(candidate, capsys):
    assert kernels.read_default_suite() == kernels.STABLE_SUITE
    kernel_choice.choose()
    assert capsys.readouterr().err == ""
    assert kernels.read_default_suite() == CANDIDATE


def test_failed_download_falls_back(candidate, capsys, monkeypatch):
    shutil.rmtree(candidate)
    monkeypatch.setattr(kernels, "_download", lambda *_: subprocess.check_call(["false"]))
    assert "cannot be fetched" in choose_again(capsys)


def test_kernel_that_panics_falls_back(candidate, capsys):
    (candidate / "initramfs").write_bytes(bytes(512))
    assert "Kernel panic" in choose_again(capsys)


def test_kernel_that_exits_at_once_falls_back(candidate, capsys):
    programs = candidate / "tree/usr/bin"
    programs.unlink()
    programs.mkdir()
    shutil.copy("/bin/false", programs / "linux.uml")
    assert "powered off during boot" in choose_again(capsys)


def test_guest_boots_the_chosen_kernel(built):
    chosen = kernels.prepare_uml(kernels.read_default_suite())
    with VmLab(("db-01",), kind=UmlGuest) as lab:
        lab.start()
        assert lab.guests["db-01"].run("uname", "-r").strip() == chosen.release
