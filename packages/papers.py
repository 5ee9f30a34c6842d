"""Write the metadata of a release: the SBOM, the checksum file and its optional signature."""

import hashlib
import json
import os
import subprocess
import sys
import venv
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from packages.python import HOME, LIBRARIES, STANDARD_LIBRARY
from packages.target import ROOT, BuildTarget, call
from requirements.interpreter import Archive, Pin

SIGNERS = ROOT / "packages/signers"  # The "allowed signers" file; see ssh-keygen(1).
# The namespace and principal of the signature. A signature for another purpose, such as a commit, is
# therefore not valid for a release.
NAMESPACE = "kagemusha"


def write_sbom(tree: Path, version: str, target: BuildTarget, *, epoch: str, out: Path) -> Path:
    """Write a CycloneDX SBOM of the packages for `target`, and return its path.

    The SBOM lists the interpreter and each library, with its licence and its dependents. It is generated from
    the staged tree because the lock file also lists libraries that only other platforms need.
    """
    sbom = out / f"kagemusha-{version}-{target.release}.{target.machine}.cdx.json"
    with TemporaryDirectory(prefix="kagemusha-sbom-") as directory:
        # The tool asks an interpreter for its path, and the tree's own may be for another architecture.
        venv.create(directory, symlinks=True)
        Path(directory, STANDARD_LIBRARY, "site-packages/tree.pth").write_text(f"{tree / HOME / LIBRARIES}\n")
        call(
            *(sys.executable, "-m", "cyclonedx_py", "environment", "--output-reproducible"),
            *("--output-file", sbom.absolute(), directory),
            env={**os.environ, "SOURCE_DATE_EPOCH": epoch},
        )
    document = json.loads(sbom.read_text())
    [application] = [component for component in document["components"] if component["name"] == "kagemusha"]
    document["components"].remove(application)
    document["metadata"]["component"] = {**application, "type": "application"}
    archives = Pin.read().archives[target.machine]
    document["components"] += map(_describe_archive, archives)
    [python] = [archive.file for archive in archives if archive.name == "python"]
    libraries = [archive.file for archive in archives if archive.file != python]
    [root] = [entry for entry in document["dependencies"] if entry["ref"] == application["bom-ref"]]
    root["dependsOn"].append(python)
    document["dependencies"].append({"ref": python, "dependsOn": libraries})
    sbom.write_text(json.dumps(document, indent=2) + "\n")
    return sbom


def _describe_archive(archive: Archive) -> dict[str, object]:
    """Return the SBOM's component for the interpreter or for one of its libraries."""
    qualifiers = f"build={archive.build}&channel=conda-forge&subdir={Path(archive.file).parent}"
    return {
        "bom-ref": archive.file,
        "type": "platform" if archive.name == "python" else "library",
        "name": archive.name,
        "version": archive.version,
        "purl": f"pkg:conda/{archive.name}@{archive.version}?{qualifiers}",
        "hashes": [{"alg": "SHA-256", "content": archive.sha256}],
        "licenses": [{"expression": archive.license}],
    }


def write_checksums(files: Sequence[Path], out: Path) -> Path:
    """Write SHA256SUMS for `files` in the format of `sha256sum --check`, and return its path."""
    sums = out / "SHA256SUMS"
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(files)]
    sums.write_text("".join(lines))
    return sums


def sign(sums: Path, key: Path, signers: Path = SIGNERS) -> Path:
    """Sign the checksum file with a maintainer's SSH key, and return the path of the signature.

    Delete the signature and exit if it does not verify against `signers`, because users could not verify it
    either.
    """
    signature = sums.with_name(f"{sums.name}.sig")
    signature.unlink(missing_ok=True)  # ssh-keygen would prompt before overwriting the file.
    call("ssh-keygen", "-Y", "sign", "-n", NAMESPACE, "-f", key.absolute(), sums.absolute())
    with sums.open("rb") as signed:
        verification = subprocess.run(
            ("ssh-keygen", "-Y", "verify", "-n", NAMESPACE, "-I", NAMESPACE, "-f", signers, "-s", signature),
            stdin=signed,
            capture_output=True,
            timeout=60,
            check=False,
        )
    if verification.returncode:
        signature.unlink()
        raise SystemExit(
            f"packages: {signers} does not list this key, so users could not verify the signature. "
            f'To fix this, add the line `{NAMESPACE} namespaces="{NAMESPACE}" PUBLIC-KEY`, where PUBLIC-KEY '
            "is the content of the key's .pub file, and commit it."
        )
    return signature
