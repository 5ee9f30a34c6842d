"""A harness that runs a node's first-boot program with fake commands and downloads."""

import base64
import hashlib
import importlib.util
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.machines.machine import PROJECT

PROGRAM = PROJECT / "terraform/modules/node/files/kagemusha_first_boot.py"
PACKAGE = {
    "source": "https://packages.example.com/kagemusha.deb",
    "sha256": hashlib.sha256(b"it").hexdigest(),
}
SSM = "https://s3.eu-west-1.amazonaws.com/amazon-ssm-eu-west-1/3.3.5390.0/debian_amd64/amazon-ssm-agent.deb"


class FirstBoot:
    """The first-boot program, loaded with its commands and downloads replaced by fakes.

    `installed` holds the installed packages, `downloads` the content of each reachable URL, and `calls` the
    commands and downloads of the last boot.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, place: Path, *installed: str) -> None:
        spec = importlib.util.spec_from_file_location("first_boot", PROGRAM)
        assert spec
        assert spec.loader
        self.program: Any = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(self.program)
        self.installed = set(installed)
        self.downloads = {
            SSM: b"signed",
            f"{SSM}.sig": base64.b64decode(SIGNATURE),
            PACKAGE["source"]: b"it",
        }
        key = place / "key.gpg"
        key.write_bytes(base64.b64decode(KEY))
        monkeypatch.setattr(self.program, "SSM_KEY", str(key))
        self.calls: list[str] = []
        self.arrays = ""  # The output of `mdadm --detail --scan`.
        self.failing_prefix = ""  # Commands that start with this prefix fail.
        self.program.FOLDER, self.program.ACCEPTED = place, place / "accepted.json"
        self.program.Apt.mdadm, self.program.CHECKS = place / "mdadm.conf", place / "mdadm"
        self.program.CHECKS.write_text("AUTOCHECK=true\nAUTOSCAN=true\n")
        for name in ("run", "output", "fetch"):
            monkeypatch.setattr(self.program, name, getattr(self, name))
        monkeypatch.setattr("platform.machine", lambda: "x86_64")
        monkeypatch.setattr("shutil.which", {"gpgv": "/usr/bin/gpgv"}.get)

    def run(self, *command: str) -> None:
        words = " ".join(argument for argument in command if not argument.startswith("-"))
        self.calls.append(re.sub("/tmp/.*/package", "package", words))
        if self.failing_prefix and words.startswith(self.failing_prefix):
            raise self.program.SetupError(f"`{words}` failed")
        if command[0] == "gpgv" and subprocess.run(command, capture_output=True, check=False).returncode:
            raise self.program.SetupError("it isn't signed")
        if command[:2] == ("apt-get", "install"):
            self.installed |= {
                argument for argument in command if argument in (*self.program.MIRROR, "nginx")
            }

    def output(self, *command: str) -> str:
        if command[0] == "mdadm":
            return self.arrays
        return "installed" if command[-1].removesuffix(".service") in self.installed else ""

    def fetch(self, source: str, region: str, domain: str) -> bytes:
        self.calls.append(f"fetch {source}")
        if source not in self.downloads:
            raise TimeoutError("no answer")
        return self.downloads[source]

    def boot(self, **settings: object) -> str:
        """Run the first boot, and return its commands and downloads, one per line, followed by any error."""
        self.calls.clear()
        wanted = {"region": "eu-west-1", "domain": "amazonaws.com", "package": PACKAGE, "ssm_agent": None}
        try:
            self.program.first_boot(self.program.Apt(), wanted | settings)
        except self.program.SetupError as error:
            self.calls.append(str(error))
        return "\n".join(self.calls)


# A throwaway OpenPGP public key, and its signature of the bytes b"signed".
KEY = (
    "mDMEXgvhABYJKwYBBAHaRw8BAQdAC0VUFMSzOEvJQzRhYAhjewg1ducrrFvbNVd/L+TAJhK0B2V4YW1wbGWIkAQTFggAOBYhBFo6"
    "4Jbf+EoHlttZo2fx021VpyqtBQJeC+EAAhsDBQsJCAcCBhUKCQgLAgQWAgMBAh4BAheAAAoJEGfx021VpyqtZw4A/RVV8FOAJkI9"
    "s+Eqkp+3GV++YUiszsgjykCHdEAvMJngAQDkawl3qfd3nvBlcWuKYmIyvfvBSCzhv55wYdmuYtVRDw=="
)
SIGNATURE = (
    "iHUEABYIAB0WIQRaOuCW3/hKB5bbWaNn8dNtVacqrQUCXgvhAAAKCRBn8dNtVacqrVNIAP9Q40cC8eaElo5nilyA2nF6TZxZi8pC"
    "jfEl2KZXPQV2kgEA0irMJO5QxeZy6xXUFyIPm5ET8S+0ykyYHqV/C6FSxwQ="
)
