"""Run the README's commands on a minimal Debian that has only git, make and python3 (`make test-fresh`).

The Debian system is bootstrapped in a temporary directory. Commands run in their own mount and PID
namespaces, so they all stop when this program exits for any reason. Packages come from the same sources as on
the host: its pip settings and certificates are copied, and its pip and proxy variables are passed on.
"""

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
CHECKOUT_PATH = "home/user/kagemusha"
TIMEOUT_S = 3600.0
SETTINGS = ("etc/pip.conf", "etc/xdg/pip", "etc/resolv.conf", "etc/hosts")
CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"
OWN_CERTIFICATES = "usr/local/share/ca-certificates/host.crt"  # Debian merges this into CERTIFICATES.
INHERITED_VARIABLE_PREFIXES = (
    "PIP_",
    "SSL_CERT_",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
)
# Arguments: $1 is the root directory, and the rest is a command to run in the checkout. The script uses
# pivot_root, because a chroot would prevent the demo from creating further namespaces.
ENTER_ROOT_SCRIPT = """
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
# The processes are killed when this program exits, and the kernel then removes their mounts.
IN_NAMESPACES = ("setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child")


def main(argv: Sequence[str]) -> int:
    """Run the make targets in order, stop at the first failure, and print how long each took."""
    parser = argparse.ArgumentParser(prog="make test-fresh", description=__doc__)
    parser.add_argument("--suite", default="bookworm", help="Debian release to use (default: %(default)s)")
    parser.add_argument(
        "targets",
        nargs="*",
        default=["python", "demo", "test"],
        help="make targets to run in order, each optionally with variables (default: python demo test)",
    )
    options = parser.parse_args(argv)
    if os.geteuid() != 0:
        print("test-fresh: must be run as root", file=sys.stderr)
        return 1
    with tempfile.TemporaryDirectory(prefix="kagemusha-fresh-") as directory, interrupt_on_sigterm():
        tree = Path(directory) / "root"
        bootstrap_debian(tree, options.suite)
        results = [("make demo, as an ordinary user", run_in_root(tree, "make", "demo", user=True))]
        if results[0][1][0] != 2:  # make exits with 2 when a recipe fails.
            print("test-fresh: `make demo` did not fail as expected for a non-root user", file=sys.stderr)
            return 1
        for target in options.targets:
            results.append((f"make {target}", run_in_root(tree, "make", *shlex.split(target))))
            if results[-1][1][0]:
                break
    print(f"\nOn a bare Debian ({options.suite}):")
    for label, (code, seconds) in results:
        print(f"{seconds:7.1f} s  exit {code}  {label}")
    return int(results[-1][1][0] != 0)


@contextlib.contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C within the block, and ignore it afterwards so that the cleanup can finish."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)


def bootstrap_debian(tree: Path, suite: str) -> None:
    """Bootstrap a minimal Debian in `tree`, and clone the project's committed state into it."""
    print(f"== Bootstrapping a minimal Debian ({suite}) with git, make and python3", flush=True)
    bare = ("--mode=root", "--variant=minbase", "--include=git,make,python3", "--quiet")
    call(*IN_NAMESPACES, "mmdebstrap", *bare, "--dpkgopt=force-unsafe-io", suite, str(tree))
    # Re-enable fsync in dpkg, as on a user's system.
    (tree / "etc/dpkg/dpkg.cfg.d/99mmdebstrap").unlink(missing_ok=True)
    call("chroot", str(tree), "useradd", "--create-home", "user")
    for name in SETTINGS:
        if (source := Path("/", name)).is_dir():
            shutil.copytree(source, tree / name, dirs_exist_ok=True)
        elif source.exists():
            shutil.copyfile(source, tree / name)
    if (certificates := Path("/", CERTIFICATES)).exists():
        (tree / OWN_CERTIFICATES).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(certificates, tree / OWN_CERTIFICATES)
    call("git", "clone", "--quiet", "--no-hardlinks", str(PROJECT), str(tree / CHECKOUT_PATH))


def run_in_root(tree: Path, *command: str, user: bool = False) -> tuple[int, float]:
    """Run `command` in the Debian system, and return its exit code and its duration in seconds."""
    print(f"\n{'$' if user else '#'} {' '.join(command)}", flush=True)
    as_user = ("setpriv", "--reuid=user", "--regid=user", "--init-groups") if user else ()
    environment = {
        name: value for name, value in os.environ.items() if name.startswith(INHERITED_VARIABLE_PREFIXES)
    }
    environment |= {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
    started = time.monotonic()
    inside = ("sh", "-euc", ENTER_ROOT_SCRIPT, "enter", str(tree), *as_user, *command)
    done = subprocess.run((*IN_NAMESPACES, *inside), env=environment, timeout=TIMEOUT_S, check=False)
    return done.returncode, time.monotonic() - started


def call(*command: str) -> None:
    """Run `command` and raise an exception if it fails or times out."""
    subprocess.run(command, check=True, timeout=TIMEOUT_S)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("test-fresh: interrupted; all temporary files were removed")
