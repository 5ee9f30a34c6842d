"""Write the metadata of a release: the SBOM, the checksum file and its optional signature."""

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from packages.target import ROOT, call
from packages.tree import VENV_PATH

SIGNERS = ROOT / "packages/signers"  # The "allowed signers" file; see ssh-keygen(1).
# The namespace and principal of the signature. A signature for another purpose, such as a commit, is
# therefore not valid for a release.
NAMESPACE = "kagemusha"


def write_sbom(tree: Path, version: str, epoch: str, out: Path) -> Path:
    """Write a CycloneDX SBOM of the packaged environment, and return its path.

    The SBOM lists each library, its licence and its dependents. It is generated from the staged tree because
    the lock file also lists libraries that only other platforms need.
    """
    sbom = out / f"kagemusha-{version}.cdx.json"
    call(
        *(sys.executable, "-m", "cyclonedx_py", "environment", "--output-reproducible"),
        *("--output-file", sbom.absolute(), tree / VENV_PATH / "bin/python"),
        env={**os.environ, "SOURCE_DATE_EPOCH": epoch},
    )
    document = json.loads(sbom.read_text())
    [application] = [component for component in document["components"] if component["name"] == "kagemusha"]
    document["components"].remove(application)
    document["metadata"]["component"] = {**application, "type": "application"}
    sbom.write_text(json.dumps(document, indent=2) + "\n")
    return sbom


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
