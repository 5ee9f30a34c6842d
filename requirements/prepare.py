"""Makes this machine ready for targets of the Makefile: `requirements/bootstrap.sh demo test`.

Invariants:
- what is installed is what the lock files pin, hash by hash: no version is chosen here, whatever is released
  later, and what builds the project is pinned as well;
- .venv says of itself what it holds; one whose setup was cut short, that was moved, or whose Python is gone
  is made anew;
- a second run changes nothing and asks no network;
- every command has a time limit, and one setup at a time works on a checkout.

The standard library alone: this runs before anything is installed.
"""

from __future__ import annotations

import ast
import contextlib
import fcntl
import functools
import hashlib
import importlib.util
import json
import locale
import os
import shutil
import subprocess
import sys
import sysconfig
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
VENV = ROOT / ".venv"
RECORD = "holds.json"  # in .venv
EVERYTHING = "everything"  # the target of `make setup`
ALWAYS = ("runtime", "build")  # locks that every target needs
SBIN = ":/usr/local/sbin:/usr/sbin:/sbin"  # not in every user's PATH
LIMIT_S = 900.0
# What pip is told of where packages are -> the variables by which uv is told the same.
INDEX_SETTINGS = {
    "index-url": ("UV_DEFAULT_INDEX",),
    "extra-index-url": ("UV_INDEX",),
    "find-links": ("UV_FIND_LINKS",),
    "no-index": ("UV_NO_INDEX",),
    "trusted-host": ("UV_INSECURE_HOST",),
    "cert": ("SSL_CERT_FILE",),
    "client-cert": ("SSL_CLIENT_CERT",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY"),
}


class CannotPrepare(Exception):
    """Why this machine isn't ready, and what to do about it."""


@dataclass(frozen=True, kw_only=True)
class Needs:
    """What some targets need together."""

    locks: tuple[str, ...]
    debian: tuple[str, ...]
    source: tuple[str, ...] = ()  # locks of what is built here; the agent does without it


@dataclass(kw_only=True)
class Record:
    """What .venv holds, as it says itself."""

    whole: bool = True  # False while something is installed, and ever after if that was cut short
    project: str = ""  # the hash of what the project's own installation was made from
    locks: dict[str, str] = field(default_factory=dict)  # name -> hash


def main(targets: Sequence[str]) -> int:
    """Prepare for these targets, for all of them if none is named; 1 and one sentence if that can't be."""
    try:
        require_plain_path()
        table = tomllib.loads((ROOT / "requirements/needs.toml").read_text())
        with alone():
            needs = needed(table, targets or (EVERYTHING,), root=os.geteuid() == 0)
            install_debian(missing(needs.debian, table["known-by"]))
            install_python(needs)
    except CannotPrepare as problem:
        print(f"setup: {problem}", file=sys.stderr)
        return 1
    except PermissionError as problem:
        print(
            f"setup: {problem.filename} is another user's; remove it, or run this as its owner",
            file=sys.stderr,
        )
        return 1
    except KeyboardInterrupt:
        print("\nsetup: interrupted; the next run begins again", file=sys.stderr)
        return 130
    return 0


def require_plain_path() -> None:
    """Python reads the checkout's path from .venv in the locale's encoding, and doesn't start if it can't."""
    try:
        os.fsencode(ROOT).decode(locale.getencoding())
    except UnicodeDecodeError:
        raise CannotPrepare(
            "this locale can't spell the checkout's path: set LC_ALL=C.UTF-8, or move the checkout"
        ) from None


def say(text: str) -> None:
    """One line of what is being done."""
    print(f"setup: {text}", flush=True)


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """No other setup works on this checkout meanwhile; it leaves no file for that."""
    folder = os.open(ROOT / "requirements", os.O_RDONLY)
    try:
        told, end = False, time.monotonic() + LIMIT_S
        while True:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > end:
                    raise CannotPrepare(
                        f"another setup has worked here for {LIMIT_S:.0f} s; end it"
                    ) from None
                if not told:
                    say("waiting for another setup of this checkout")
                told = True
                time.sleep(0.2)
        yield
    finally:
        os.close(folder)


def needed(table: Mapping[str, Any], targets: Sequence[str], *, root: bool) -> Needs:
    """The needs of all these targets. Raises CannotPrepare for one that the table doesn't have."""
    known = table["target"]
    if unknown := sorted(set(targets) - set(known)):
        raise CannotPrepare(f"requirements/needs.toml has no {', '.join(unknown)}; it has {', '.join(known)}")
    chosen = list(known.values()) if EVERYTHING in targets else [known[each] for each in targets]

    def union(*keys: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for each in chosen for key in keys for name in each.get(key, ())))

    debian = union("debian", "root") if root else union("debian")
    return Needs(locks=(*ALWAYS, *union("python")), debian=tuple(sorted(debian)), source=union("source"))


def missing(packages: Sequence[str], known_by: Mapping[str, Sequence[str]]) -> list[str]:
    """Those that aren't here."""
    path = os.environ.get("PATH", "") + SBIN
    places = {"include": sysconfig.get_path("include")}

    def here(sign: str) -> bool:
        sign = sign.format_map(places)
        return Path(sign).exists() if sign.startswith("/") else shutil.which(sign, path=path) is not None

    python = f"python{sys.version_info.major}.{sys.version_info.minor}"
    lacking = [
        each.replace("python3-", f"{python}-") for each in packages if not all(map(here, known_by[each]))
    ]
    if importlib.util.find_spec("ensurepip") is None:
        lacking.append(f"{python}-venv")
    return lacking


def install_debian(packages: Sequence[str]) -> None:
    """Install them as root; otherwise raise CannotPrepare, which names them in one line."""
    if not packages:
        return
    names = " ".join(packages)
    if shutil.which("apt-get") is None:
        raise CannotPrepare(f"install what Debian has in these packages, then run it again: {names}")
    if os.geteuid() != 0:
        raise CannotPrepare(
            f"Debian packages are missing; install them with: sudo apt-get install -y {names}"
        )
    say(f"installing Debian packages: {names}")
    install = ("apt-get", "install", "-y", "-qq", "--no-install-recommends", *packages)
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    if not run(install, environment).returncode:
        return
    run(("apt-get", "update", "-qq"), environment)  # the list of packages was missing or old
    if (done := run(install, environment)).returncode:
        raise CannotPrepare(f"apt-get couldn't install {names}: {last_words(done)}")


def install_python(needs: Needs) -> None:
    """Make .venv hold at least what these locks pin, and the project itself."""
    wanted = {name: _hash(ROOT / f"requirements/{name}.lock") for name in needs.locks}
    project = _hash(ROOT / "pyproject.toml")
    record = read_record(VENV)
    if VENV.exists() and (why := unfit(VENV, record, wanted)):
        say(f"making .venv anew: {why}")
        shutil.rmtree(VENV)
        record = Record()
    new = [name for name, lock in wanted.items() if record.locks.get(name) != lock]
    if not new and record.project == project:
        return
    begun = time.monotonic()
    write_record(VENV, replace(record, whole=False))
    if not (VENV / "bin/uv").exists():
        say(f"making .venv with Python {sys.version.split()[0]}")
        make_venv(VENV)
    say(f"installing Python packages: {', '.join(new)}" if new else "installing the project anew")
    python = VENV / "bin/python"
    if new:
        locks = [word for name in new for word in ("--requirement", f"requirements/{name}.lock")]
        fetch(*uv_install(python, "--require-hashes", "--no-build", *locks))
    fetch(*uv_install(python, "--no-build-isolation", "--offline", "--editable", "."))
    for name in needs.source:
        source = ("--no-build-isolation", "--require-hashes", "--requirement", f"requirements/{name}.lock")
        if run(*uv_install(python, *source)).returncode:
            say(f"{name} couldn't be built; the agent does without it")
    write_record(VENV, Record(whole=True, project=project, locks=record.locks | wanted))
    say(f"Python packages are ready after {time.monotonic() - begun:.0f} s")


def uv_install(python: Path, *what: str) -> tuple[list[str], dict[str, str]]:
    """The command and environment that install just `what` for that Python, from where pip would take it."""
    uv = [str(VENV / "bin/uv"), "pip", "install", "--quiet", "--no-deps", "--python", str(python)]
    return [*uv, *what], {**os.environ, **index_settings(pip_settings(VENV), os.environ)}


def unfit(venv: Path, record: Record, wanted: Mapping[str, str]) -> str:
    """Why this environment can be neither used nor added to; "" if it can."""
    if not record.whole:
        return "its setup was cut short"
    if any(name in wanted and wanted[name] != lock for name, lock in record.locks.items()):
        return "the lock files have changed"
    python = venv / "bin/python"
    usable = "import pip, sys; sys.exit(sys.version_info < (3, 11))"
    if not python.exists() or run((str(python), "-I", "-c", usable)).returncode:
        return "its Python is gone, too old, or without pip"
    pip = venv / "bin/pip"
    if not pip.exists() or str(venv) not in "".join(pip.read_text().splitlines()[:2]):
        return "it was made elsewhere, and moved here"
    return ""


def make_venv(venv: Path) -> None:
    """An environment with pip, and uv by pip from its lock: pip's settings alone say where it comes from."""
    if (
        not (venv / "bin/pip").exists()
        and (done := run((sys.executable, "-m", "venv", str(venv)))).returncode
    ):
        raise CannotPrepare(f"{sys.executable} couldn't make {venv}: {last_words(done)}")
    if places := [name for name in ("target", "prefix", "root") if pip_settings(venv).get(name)]:
        raise CannotPrepare(
            f"pip is set to install outside {venv}: unset {', '.join(f'PIP_{p.upper()}' for p in places)}, "
            f"or take {', '.join(places)} out of pip's files (`pip config debug` lists them)"
        )
    pip = (str(venv / "bin/python"), "-m", "pip", "--disable-pip-version-check", "--quiet", "--retries", "2")
    how = ("--no-deps", "--require-hashes", "--only-binary", ":all:")
    here = {**os.environ, "PIP_USER": "0"}  # counts more than pip's files
    fetch((*pip, "install", *how, "--requirement", "requirements/installer.lock"), here)


@functools.cache
def pip_settings(venv: Path) -> dict[str, str]:
    """What pip has been told, in its files and by PIP_ variables; the latter count most."""
    done = run((str(venv / "bin/python"), "-m", "pip", "config", "list"))
    told: dict[str, str] = {}
    for section in ("global.", "install.", ":env:."):
        for line in done.stdout.splitlines():
            name, _, value = line.partition("=")
            if name.startswith(section):
                told[name.removeprefix(section)] = ast.literal_eval(value)
    return told


def index_settings(pip: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """The same for uv, which reads none of pip's settings. Variables of its `own` count more."""
    told = {
        variable: ("," if name == "find-links" else " ").join(places)
        for name, variables in INDEX_SETTINGS.items()
        for variable in variables
        if (places := [each for each in pip.get(name, "").split() if _may_be(each)])
        and not (variable.startswith("UV_") and variable in own)
    }
    # As pip looks: for any place that has what the lock pins.
    return {"UV_INDEX_STRATEGY": "unsafe-best-match", "UV_PYTHON_DOWNLOADS": "never"} | told


def _may_be(place: str) -> bool:
    """Whether it isn't a folder that isn't there, which pip passes over and uv refuses."""
    path = place.removeprefix("file://")
    return not path.startswith("/") or Path(path).exists()


def read_record(venv: Path) -> Record:
    """What an environment says that it holds; one that was made by hand holds nothing for certain."""
    try:
        return Record(**json.loads((venv / RECORD).read_text()))
    except FileNotFoundError:
        return Record()
    except (TypeError, ValueError):  # cut short while it was written, or of another version of this program
        return Record(whole=False)


def write_record(venv: Path, record: Record) -> None:
    """Say what it holds."""
    venv.mkdir(exist_ok=True)
    (venv / RECORD).write_text(json.dumps(asdict(record), indent=2) + "\n")


def fetch(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Run what gets packages from an index. Raises CannotPrepare with its own last words."""
    if (done := run(command, environment)).returncode:
        raise CannotPrepare(
            f"Python packages couldn't be installed: {last_words(done)}\n"
            "setup: they come from where pip's settings say (pip config list), by default from PyPI"
        )


def run(
    command: Sequence[str], environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run it to its end in the checkout. Raises CannotPrepare if that takes too long."""
    try:
        return subprocess.run(
            command,
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as late:
        raise CannotPrepare(f"{' '.join(command[:3])} … didn't end within {LIMIT_S:.0f} s") from late


def last_words(done: subprocess.CompletedProcess[str]) -> str:
    """The end of what a command said, which is mostly why it failed."""
    lines = [line.strip() for line in (done.stdout + done.stderr).splitlines() if line.strip()]
    return "\n  ".join(["", *lines[-3:]]) if lines else f"exit code {done.returncode}"


def _hash(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
