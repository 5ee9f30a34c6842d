"""Labels a new filesystem for SELinux, reports missing labels, and finds the domain of a process.

Invariants:
- A mounted filesystem is accessed only through subprocesses, because its disk may hang.
- Neither a function nor its advice relabels a whole filesystem that has files, because they may belong to
  several services.
"""

import asyncio
import stat
from collections.abc import Collection
from pathlib import Path

from agent.system.files import file_labels
from agent.system.manual import page
from agent.system.processes import procfs
from agent.system.text import shell_word
from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.sdk.output import read_output

_ENFORCE = Path("/sys/fs/selinux/enforce")
# The domains in which the distributions' policies run the services for which they have no rules.
_UNCONFINED_DOMAINS = ("unconfined", "initrc_t", "init_t", "kernel_t")


def is_enforcing() -> bool:
    """Return whether this host enforces an SELinux policy."""
    try:
        return _ENFORCE.read_text().strip() == "1"
    except OSError:
        return False


async def is_unlabelled(mount_point: str, run: Run) -> bool:
    """Return whether the root directory of a mounted filesystem is known to have no label."""
    try:
        output = await read_output(run, "stat", "--format=%C", "--", mount_point, env={"LC_ALL": "C"})
    except CommandFailed as error:
        return "No data available" in error.output  # A host without SELinux substitutes no label.
    return file_labels.UNLABELLED in output


async def label_new_filesystem(point: Path, run: Run, *, ignored: Collection[str] = ()) -> None:
    """Label a mounted filesystem that has neither a label nor entries other than the `ignored` ones.

    Raise CommandFailed or OSError on failure.
    """
    if not file_labels.is_enabled() or not await is_unlabelled(str(point), run):
        return
    lost = point / "lost+found"
    others = [word for name in (lost.name, *ignored) for word in ("!", "-name", name)]
    entries = (str(point), "-mindepth", "1", "-maxdepth", "1", *others)
    if await read_output(run, "find", *entries, "-print", "-quit"):
        return
    policy = file_labels.Policy()
    label = await asyncio.to_thread(policy.find_label, point, stat.S_IFDIR)
    # Without a rule, a new directory has the label of its parent.
    inherited = label or f"--reference={point.parent}"
    if await is_unlabelled(str(lost), run):
        own = await asyncio.to_thread(policy.find_label, lost, stat.S_IFDIR)
        await run("chcon", "--no-dereference", own or inherited, str(lost))
    await run("chcon", inherited, str(point))


def label_note(mount_point: str = "", *, is_bind: bool = False) -> Finding:
    """Return the note for a mount whose root has no label. This reads the policy, so it blocks.

    Only a bind mount, which has the files of one service, is relabelled as a whole.
    """
    point = Path(mount_point or "MOUNT_POINT")
    place = shell_word(point)
    scope = (
        f", which labels only that directory, and see {page('recovery_kits/filesystem/README.md')} for files "
        "in it that have no label either"
    )
    if file_labels.is_enabled() and not file_labels.Policy().find_label(point, stat.S_IFDIR):
        remedy = f"`chcon {shell_word(f'--reference={point.parent}')} {place}`{scope}"  # No rule applies.
    else:
        remedy = f"`restorecon -R {place}`" if is_bind else f"`restorecon {place}`{scope}"
    return Finding(
        f"SELinux is enforcing, and {mount_point or 'a new filesystem'} has no label, so a confined service "
        "such as httpd may be denied access to it",
        f"on the owner, run {remedy}",
        note=True,
    )


def find_confining_domain(pid: int | str) -> str | None:
    """Return the domain, such as httpd_t, in which the policy confines a process, or None."""
    try:
        context = procfs.read_security_label(pid)
    except OSError:  # The process has exited.
        return None
    domain = file_labels.type_of(context)
    return domain if domain and not domain.startswith(_UNCONFINED_DOMAINS) else None
