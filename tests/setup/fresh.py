"""`make test-fresh`: the README's commands on a bare Debian with git, make and python3.

The Debian is made anew in a temporary folder. What runs there has mounts and process numbers of its own, so
all of it ends with this program, however that ends. Packages come from where this machine gets them: its
settings of pip and its certificates are copied, and its variables for them are passed on.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]
PLACE = "home/user/kagemusha"
LIMIT_S = 3600.0
SETTINGS = ("etc/pip.conf", "etc/xdg/pip", "etc/resolv.conf", "etc/hosts")
CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"
OWN_CERTIFICATES = "usr/local/share/ca-certificates/host.crt"  # Debian adds those to the former
PASSED_ON = (
    "PIP_",
    "SSL_CERT_",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
)
# $1: the tree; the rest: a command, run in the checkout. The tree becomes the root of a mount namespace: from
# a mere chroot nobody could make further ones, as the demo does.
ENTER = """
tree=$1
shift
mount --bind "$tree" "$tree"
cd "$tree"
mount -t proc proc proc
mount -t sysfs sysfs sys
! grep -q cgroup2 proc/filesystems || mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
for each in null zero full random urandom tty; do touch dev/$each; mount --bind /dev/$each dev/$each; done
[ ! -e proc/sysrq-trigger ] || mount --bind dev/null proc/sysrq-trigger # it is the host's
ln -s /proc/self/fd pts/ptmx dev
ln -s fd/0 dev/stdin; ln -s fd/1 dev/stdout; ln -s fd/2 dev/stderr
mkdir dev/shm dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
mkdir -p old
pivot_root . old
cd /home/user/kagemusha
umount -l /old
exec "$@"
"""
# They die with this program, and the kernel then takes the mounts away.
IN_NAMESPACES = ("setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child")


def main(argv: Sequence[str]) -> int:
    """Type the commands one after another; the first that fails ends it."""
    parser = argparse.ArgumentParser(prog="make test-fresh", description=__doc__)
    parser.add_argument("--suite", default="bookworm", help="Debian's release (%(default)s)")
    parser.add_argument(
        "targets",
        nargs="*",
        default=["demo", "test"],
        help="of the Makefile, in this order, each with its variables (demo test)",
    )
    options = parser.parse_args(argv)
    if os.geteuid() != 0:
        print("test-fresh needs root", file=sys.stderr)
        return 1
    with tempfile.TemporaryDirectory(prefix="kagemusha-fresh-") as made, until_told_to_end():
        tree = Path(made) / "root"
        furnish(tree, options.suite)
        took = [("make demo, as an ordinary user", typed(tree, "make", "demo", user=True))]
        if took[0][1][0] != 2:  # as make ends when a command of its own failed
            print("test-fresh: an ordinary user wasn't told what is missing", file=sys.stderr)
            return 1
        for target in options.targets:
            took.append((f"make {target}", typed(tree, "make", *shlex.split(target))))
            if took[-1][1][0]:
                break
    print(f"\nOn a bare Debian ({options.suite}):")
    for what, (code, seconds) in took:
        print(f"{seconds:7.1f} s  exit {code}  {what}")
    return int(took[-1][1][0] != 0)


@contextlib.contextmanager
def until_told_to_end() -> Iterator[None]:
    """TERM ends what is done here as Ctrl-C does; afterwards it can't keep the folder from being removed."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)


def furnish(tree: Path, suite: str) -> None:
    """A bare Debian with a clone of what is committed here."""
    print(f"== making a bare Debian ({suite}) with git, make and python3", flush=True)
    bare = ("--mode=root", "--variant=minbase", "--include=git,make,python3", "--quiet")
    call(*IN_NAMESPACES, "mmdebstrap", *bare, "--dpkgopt=force-unsafe-io", suite, str(tree))
    (tree / "etc/dpkg/dpkg.cfg.d/99mmdebstrap").unlink(missing_ok=True)  # the user's disk is a real one
    call("chroot", str(tree), "useradd", "--create-home", "user")
    for name in SETTINGS:
        if (source := Path("/", name)).is_dir():
            shutil.copytree(source, tree / name, dirs_exist_ok=True)
        elif source.exists():
            shutil.copyfile(source, tree / name)
    if (certificates := Path("/", CERTIFICATES)).exists():
        (tree / OWN_CERTIFICATES).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(certificates, tree / OWN_CERTIFICATES)
    call("git", "clone", "--quiet", "--no-hardlinks", str(PROJECT), str(tree / PLACE))


def typed(tree: Path, *command: str, user: bool = False) -> tuple[int, float]:
    """Run it there as it is typed; its exit code, and the seconds that it took."""
    print(f"\n{'$' if user else '#'} {' '.join(command)}", flush=True)
    who = ("setpriv", "--reuid=user", "--regid=user", "--init-groups") if user else ()
    environment = {name: value for name, value in os.environ.items() if name.startswith(PASSED_ON)}
    environment |= {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
    begun = time.monotonic()
    inside = ("sh", "-euc", ENTER, "enter", str(tree), *who, *command)
    done = subprocess.run((*IN_NAMESPACES, *inside), env=environment, timeout=LIMIT_S, check=False)
    return done.returncode, time.monotonic() - begun


def call(*command: str) -> None:
    """Run it to its good end."""
    subprocess.run(command, check=True, timeout=LIMIT_S)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("test-fresh: interrupted; nothing is left of it")
