"""The tree that both packages install, below one folder that stands for /.

- /opt/kagemusha is a virtual environment whose interpreter is the distribution's /usr/bin/pythonX.Y. It is
  filled for the target's processor, which need not be the building machine's, and nothing in it knows where
  it was built.
- What is there has fixed modes and times, so the packages depend on the commit and the lock alone.
"""

from __future__ import annotations

import gzip
import os
import shutil
import sys
from pathlib import Path

from agent.cli.tools.completion import script
from packages import manual
from packages.target import ROOT, MachineKind, call
from packages.wheel import version_of

HOME = Path("opt/kagemusha")
# Wheels for these run wherever glibc is 2.28 or newer: Debian 12, Ubuntu 24.04, Amazon Linux 2023, RHEL 9.
MANYLINUX = ("manylinux_2_28", "manylinux_2_17", "manylinux2014", "manylinux2010", "manylinux1")
UNITS = {".service", ".slice", ".target", ".socket", ".timer"}
# -I: neither the caller's PYTHON* variables nor his own site-packages reach the agent.
LAUNCHER = """\
#!/opt/kagemusha/bin/python -I
import sys

from agent.cli.main import main

sys.exit(main())
"""


def stage(root: Path, wheel: Path, target: MachineKind, epoch: str) -> None:
    """Fill the empty folder `root` with everything that a package installs."""
    _environment(root / HOME, wheel, target)
    (root / "usr/bin").mkdir(parents=True)
    (root / "usr/bin/kage").symlink_to("/opt/kagemusha/bin/kage")
    (root / "etc/kagemusha").mkdir(parents=True)
    _units(root / "usr/lib")
    _shells_and_manual(root / "usr/share", version_of(wheel), target)
    _documents(root / "usr/share/doc/kagemusha")
    _compile(root, target)
    _settle(root, int(epoch))


def _environment(home: Path, wheel: Path, target: MachineKind) -> None:
    """A virtual environment as `python -m venv` makes it, for a Python that need not be here."""
    packages = home / f"lib/python{target.python}/site-packages"
    packages.mkdir(parents=True)
    _install(packages, target, "--require-hashes", "--requirement", str(ROOT / "requirements/runtime.lock"))
    # From a folder and by version: a path would be written into the environment.
    ours = ("--no-index", "--find-links", str(wheel.parent.absolute()), f"kagemusha=={version_of(wheel)}")
    _install(packages, target, *ours)
    (home / "pyvenv.cfg").write_text(
        "home = /usr/bin\n"
        "include-system-site-packages = false\n"
        f"executable = /usr/bin/python{target.python}\n"
    )
    (home / "lib64").symlink_to("lib")  # where Amazon Linux and its kin look for compiled modules
    (home / "bin").mkdir()
    for name in ("python", "python3", f"python{target.python}"):
        (home / "bin" / name).symlink_to(f"/usr/bin/python{target.python}" if name == "python" else "python")
    launcher = home / "bin/kage"
    launcher.write_text(LAUNCHER)
    launcher.chmod(0o755)


def _install(packages: Path, target: MachineKind, *what: str) -> None:
    """Install just that, for another Python than this one.

    What an environment has beside its libraries is dropped: scripts that pip makes know this machine, and
    documents go where the distribution has them.
    """
    platforms = [f"--platform={each}_{target.machine}" for each in MANYLINUX]
    call(
        *(sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet", "install", "--no-compile"),
        *("--no-deps", "--only-binary=:all:", "--implementation=cp", f"--python-version={target.python}"),
        *(*platforms, f"--target={packages}", *what),
    )
    for beside in ("bin", "share"):
        if (packages / beside).exists():
            shutil.rmtree(packages / beside)


def _compile(root: Path, target: MachineKind) -> None:
    """Bytecode that belongs to the package: nothing else is written below /opt/kagemusha, now or later.

    It isn't held against its source when it is loaded, so times don't matter. Needs the target's Python here.
    """
    python = shutil.which(f"python{target.python}")
    if python is None:
        raise SystemExit(f"packages: python{target.python} isn't on this machine to compile with; install it")
    how = ("-m", "compileall", "-q", "-j0", "--invalidation-mode", "unchecked-hash", "-s", root, "-p", "/")
    call(python, "-I", *how, root / HOME / "lib")


def _units(lib: Path) -> None:
    """What is below systemd/ by its kind: units, programs of theirs, and the .conf files of tmpfiles.d."""
    for source in sorted((ROOT / "systemd").rglob("*")):
        if source.is_dir():
            continue
        if source.parent.suffix == ".d" and source.suffix == ".conf":
            to = lib / source.relative_to(ROOT / "systemd")
        elif source.parent.name == "systemd" and source.suffix in UNITS:
            to = lib / "systemd/system" / source.name
        elif source.parent.name == "systemd" and os.access(source, os.X_OK):
            to = lib / "kagemusha" / source.name
        else:
            continue
        to.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, to)


def _shells_and_manual(share: Path, version: str, target: MachineKind) -> None:
    """What completes words, and kage(1). Debian's zsh and the others' look in different folders."""
    program = Path("/") / HOME / f"lib/python{target.python}/site-packages/agent/cli/names.py"
    bash, zsh = (script(shell, f"/{HOME}/bin/python", program).encode() for shell in ("bash", "zsh"))
    for name, content in {
        "bash-completion/completions/kage": bash,
        "zsh/vendor-completions/_kage": zsh,
        "zsh/site-functions/_kage": zsh,
        "man/man1/kage.1.gz": gzip.compress(manual.page(version).encode(), mtime=0),
    }.items():
        (share / name).parent.mkdir(parents=True, exist_ok=True)
        (share / name).write_bytes(content)


def _documents(to: Path) -> None:
    to.mkdir(parents=True)
    for name in ("README.md", "CHANGELOG.md"):
        shutil.copyfile(ROOT / name, to / name)
    shutil.copyfile(ROOT / "LICENSE", to / "copyright")
    shutil.copytree(ROOT / "examples", to / "examples", ignore=shutil.ignore_patterns("__pycache__"))


def _settle(root: Path, epoch_s: int) -> None:
    """Modes and times that don't depend on who builds, where and when."""
    for path in sorted(root.rglob("*"), reverse=True):
        if not path.is_symlink():
            runs = path.is_dir() or path.stat().st_mode & 0o100
            path.chmod(0o755 if runs else 0o644)
        os.utime(path, (epoch_s, epoch_s), follow_symlinks=False)
    (root / "etc/kagemusha").chmod(0o700)  # the cluster's key is there
    root.chmod(0o755)
