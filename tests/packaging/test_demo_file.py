"""Tests the tutorial of `kage demo FILE` and the examples from the wheel, as an ordinary user."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import pytest

from packages.target import ROOT
from packages.wheel import build_wheel, source_date_epoch
from tests.cli.demo.project import ALLOW_PROC, NEEDS_SANDBOX, TIMEOUT_S
from tests.docs.test_snippets import BLOCK
from tests.mock.files import EXAMPLES
from tests.packaging.test_demo import NOBODY
from tests.support import reset_guard
from tests.support.capabilities import CLONE, needs, program

pytestmark = [pytest.mark.long, NEEDS_SANDBOX, needs(CLONE, program("curl"))]
TUTORIAL = (ROOT / "docs/tutorials/own-file.md").read_text()
PYTHON_HOME = Path(sys.base_prefix)


def blocks(language: str) -> list[str]:
    return [text for kind, text in BLOCK.findall(TUTORIAL) if kind == language]


def ci_step(name: str) -> str:
    """Return the script of a step of the tutorial's CI job."""
    (workflow,) = blocks("yaml")
    (script,) = re.findall(rf"- name: {name}\n +run: \|\n((?: {{10}}.*\n)+)", workflow)
    return str(script)


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """Return a home directory in which the CI job has installed the wheel with the extra `mock`."""
    with TemporaryDirectory(dir="/tmp") as name:  # Other users cannot enter pytest's directories.
        (home := Path(name)).chmod(0o755)
        build_wheel(home / "vendor", source_date_epoch())
        locks = "".join((ROOT / f"requirements/{lock}.lock").read_text() for lock in ("runtime", "aws"))
        (home / "pins").write_text("\n".join(re.findall(r"^[\w.-]+==[^ ;]+", locks, re.MULTILINE)))
        script = re.sub(r"sudo .*", "", ci_step("Install Kagemusha")).replace("~", name)
        path = f"{PYTHON_HOME}/bin:{os.environ['PATH']}"  # This stands in for actions/setup-python.
        environment = {**os.environ, "PATH": path, "PIP_CONSTRAINT": str(home / "pins")}
        subprocess.run(["sh", "-ec", script], cwd=home, env=environment, timeout=TIMEOUT_S, check=True)
        yield home


class Workstation:
    """The shell of an ordinary user, without a network. The user owns /opt, so `sudo` needs no privilege."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._directory = Path(mkdtemp(dir=home))
        self._opt = Path(mkdtemp(dir=home))
        for directory in (self._directory, self._opt):
            directory.chmod(0o755)
            os.chown(directory, NOBODY, NOBODY)

    def run(self, script: str, exit_code: int = 0) -> str:
        reset_guard.require_safe_settings(["the demo's power switch"], None)
        setup = ALLOW_PROC
        if PYTHON_HOME.is_relative_to("/opt"):  # It must stay visible, as on GitHub's runners.
            setup += f"mount --bind --mkdir {PYTHON_HOME} {self._opt / PYTHON_HOME.relative_to('/opt')}\n"
        setup += f'mount --rbind {self._opt} /opt\nexec "$@"'
        user = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
        shell = ("sh", "-ec", f'sudo() {{ "$@"; }}\n{script}')
        result = subprocess.run(
            ["unshare", "--mount", "--net", "sh", "-ec", setup, "sh", *user, *shell],
            cwd=self._directory,
            env={"HOME": str(self._home), "PATH": f"{self._home}/kage/bin:/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == exit_code, result.stdout + result.stderr
        return result.stdout


def assert_transcript(workstation: Workstation, transcript: str, exit_code: int) -> None:
    """Run the commands of a transcript, and expect its output in order, apart from times and omissions."""
    lines = transcript.splitlines()
    output = workstation.run("\n".join(line[2:] for line in lines if line.startswith("$ ")), exit_code)
    shown = re.escape("\n".join(line for line in lines if not line.startswith("$ ")))
    pattern = re.sub(r"\d+\\\.\d\\ s", lambda _: r"[\d.]+ s", shown).replace("…", ".*")
    assert re.search(pattern, output, re.DOTALL), output


@pytest.mark.timeout(3 * TIMEOUT_S)
def test_tutorial_passes_finds_its_mistake_and_passes_in_ci(home: Path) -> None:
    workstation = Workstation(home)
    _install, *files = blocks("sh")
    workstation.run("".join(files))
    correct, mistaken = blocks("console")
    assert_transcript(workstation, correct, 0)
    assert_transcript(workstation, mistaken, 1)
    assert "\n5 steps passed." in workstation.run(f"rm /opt/shop\n{ci_step('Fail over')}")


@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize("name", [file.parent.name for file in EXAMPLES])
def test_installed_example_passes_unedited(home: Path, name: str) -> None:
    example = f"~/kage/share/doc/kagemusha/examples/{name}"
    output = Workstation(home).run(f"cp -r {example} /opt/kagemusha; kage demo {example}/cluster.toml")
    assert re.search(r"Cut the power of \S+: passed.*Cut the network of \S+: passed", output, re.DOTALL), (
        output
    )
