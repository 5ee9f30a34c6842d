"""Tests of a release's SBOM, checksums and signature, and of the dependency audit that a release requires."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from packaging.utils import canonicalize_name

from packages import __main__ as builder
from packages import audit
from packages.papers import sign, write_checksums, write_sbom
from packages.target import ROOT, RUNTIME_LOCK
from packages.wheel import wheel_version
from requirements.interpreter import Pin
from tests.packaging.conftest import BuildArtifacts


def test_sbom_lists_every_installed_library_at_locked_version(built: BuildArtifacts, tmp_path: Path) -> None:
    # `make test` collects this file without the release tools.
    from cyclonedx.schema import SchemaVersion
    from cyclonedx.validation.json import JsonStrictValidator

    version = wheel_version(built.wheel)
    text = write_sbom(built.tree, version, built.target, epoch=built.epoch, out=tmp_path).read_text()
    document = json.loads(text)
    assert JsonStrictValidator(SchemaVersion.from_version(document["specVersion"])).validate_str(text) is None
    assert document["metadata"]["component"]["version"] == version
    named = {(canonicalize_name(each["name"]), each["version"]) for each in document["components"]}
    there = {
        (canonicalize_name(each.name.split("-")[0]), each.name.removesuffix(".dist-info").split("-")[1])
        for each in built.tree.glob("opt/kagemusha/lib/kagemusha/*.dist-info")
        if not each.name.startswith("kagemusha-")
    }
    lock = RUNTIME_LOCK.read_text()
    pinned = {(archive.name, archive.version) for archive in Pin.read().archives[built.target.machine]}
    assert {"python", "openssl"} <= dict(pinned).keys()
    assert named == there | pinned
    assert {library for library in there if library[0] != "pip"} <= set(
        re.findall(r"^([\w.-]+)==([^ ;]+)", lock, re.MULTILINE)
    )
    assert "boto3" in {each["name"] for each in document["components"] if each["licenses"]}


def test_checksum_file_is_verifiable_with_sha256sum(tmp_path: Path) -> None:
    for name in ("b", "a"):
        (tmp_path / name).write_text(name)
    sums = write_checksums([tmp_path / "b", tmp_path / "a"], tmp_path)
    check = ["sha256sum", "--check", "--strict", str(sums)]
    subprocess.run(check, cwd=tmp_path, timeout=60, check=True, capture_output=True)
    (tmp_path / "a").write_text("another")
    assert subprocess.run(check, cwd=tmp_path, timeout=60, check=False, capture_output=True).returncode == 1


@pytest.fixture
def key(tmp_path: Path) -> Path:
    """Generate a maintainer's SSH signing key."""
    path = tmp_path / "id_ed25519"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], timeout=60, check=True)
    return path


def test_signed_release_verifies_with_documented_commands(tmp_path: Path, key: Path) -> None:
    (tmp_path / "packages").mkdir()
    signers = tmp_path / "packages/signers"
    signers.write_text(f'kagemusha namespaces="kagemusha" {key.with_suffix(".pub").read_text()}')
    (tmp_path / "kagemusha.deb").write_text("a package")
    sums = write_checksums([tmp_path / "kagemusha.deb"], tmp_path)
    sign(sums, key, signers)
    page = (ROOT / "docs/how-to/install.md").read_text()
    (commands,) = re.findall(r"```sh\n(ssh-keygen -Y verify .*?)```", page, re.DOTALL)
    check = ["sh", "-ec", commands]
    subprocess.run(check, cwd=tmp_path, timeout=60, check=True, capture_output=True)
    sums.write_text(sums.read_text().replace("kagemusha", "another"))
    assert subprocess.run(check, cwd=tmp_path, timeout=60, check=False, capture_output=True).returncode


def test_signing_rejects_key_missing_from_signers_file(tmp_path: Path, key: Path) -> None:
    sums = write_checksums([key], tmp_path)
    (tmp_path / "signers").write_text("")
    with pytest.raises(SystemExit, match="add the line"):
        sign(sums, key, tmp_path / "signers")
    assert not (tmp_path / "SHA256SUMS.sig").exists()


def test_audit_without_network_reports_not_audited(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")  # Nothing listens on this port.
    monkeypatch.setenv("CONDA_CHANNEL", "http://127.0.0.1:9/conda-forge")
    assert audit.main([]) == 3
    assert "NOT AUDITED" in capsys.readouterr().err
    assert audit.main(["--if-reachable"]) == 0
    assert "NOT AUDITED" in capsys.readouterr().err


@pytest.mark.parametrize(("found", "code"), [(0, 0), (1, 1)])
def test_audit_passes_only_without_known_vulnerabilities(
    monkeypatch: pytest.MonkeyPatch, found: int, code: int
) -> None:
    def pip_audit(*words: str) -> subprocess.CompletedProcess[str]:
        about_the_lock = str(RUNTIME_LOCK) in words
        assert ("--strict" in words) == about_the_lock  # A library unknown to PyPI must fail the audit.
        said = "" if about_the_lock else "urllib3 1.24.1 PYSEC-2019-133 CVE-2019-11324"
        return subprocess.CompletedProcess(words, found if about_the_lock else 1, said, "")

    monkeypatch.setattr(audit, "_pip_audit", pip_audit)
    monkeypatch.setattr(Pin, "find_newest", lambda pin: pin)
    assert audit.main([]) == audit.main(["--if-reachable"]) == code


def test_release_is_aborted_without_successful_audit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(builder, "call", lambda *_: "")
    monkeypatch.setattr(audit, "main", lambda _: 3)
    with pytest.raises(SystemExit, match="audit"):
        builder.main(["--release", "--out", str(tmp_path / "dist")])
    assert not (tmp_path / "dist").exists()


def test_release_is_aborted_with_uncommitted_changes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(builder, "call", lambda *_: " M README.md\n")
    with pytest.raises(SystemExit, match=r"README\.md"):
        builder.main(["--release", "--out", str(tmp_path / "dist")])
