"""Checks whether a standby's kernel can use the on-disk formats that the owner uses.

Invariants:
- A version number alone proves the lack of a feature only on Debian and Ubuntu. Other vendors backport
  on-disk features, so the finding is uncertain for their kernels.
"""

import asyncio
import os
import re
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from pathlib import Path

from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.linux import selinux
from recovery_kits.linux.kernel import lacks_option

_FILESYSTEMS = Path("/proc/filesystems")


@dataclass(frozen=True)
class FormatFeature:
    """An on-disk feature that not every kernel supports. This class is part of the peer protocol."""

    name: str  # such as "the xfs feature nrext64"
    since: str = ""  # the first upstream version that supports it, or "" if that is unknown
    option: str = ""  # the build option that it needs, if any


@dataclass(frozen=True, kw_only=True)
class DiskFormat:
    """The format of a resource's disk, as read by the owner. This class is part of the peer protocol."""

    kernel: str  # the owner's kernel release, which evidently supports the format
    features: tuple[FormatFeature, ...] = ()
    filesystem: str = ""  # the type, if the disk holds a filesystem
    unlabelled: str = ""  # the mount point, if the filesystem has no SELinux label


class HasDiskFormat(ABC):
    """A mixin for a kit whose disk a standby's kernel first interprets during a takeover."""

    @abstractmethod
    async def disk_format(self) -> DiskFormat | None:
        """Return the format that is in use on this node, or None if the resource uses no disk now."""


async def check_format(found: DiskFormat, owner: str, run: Run) -> list[Finding]:
    """Return the reasons why this standby cannot, or may not be able to, use the owner's disk."""
    findings = await _driver_findings(found.filesystem, run)
    remedy = f"boot this standby with a kernel like that of {owner} ({found.kernel})"
    for feature in found.features:
        if finding := await asyncio.to_thread(_check_feature, feature, found.kernel, remedy):
            findings.append(finding)
    if found.unlabelled and selinux.is_enforcing():
        note = await asyncio.to_thread(selinux.label_note, found.unlabelled)
        findings.append(replace(note, problem=f"{note.problem}: {note.remedy}"))  # Notes show no remedy.
    return findings


def _check_feature(feature: FormatFeature, owner_release: str, remedy: str) -> Finding | None:
    host = os.uname()
    subject = f"the disk uses {feature.name}, which this standby's kernel {host.release}"
    if feature.option and lacks_option(feature.option):
        return Finding(f"{subject} cannot use, because it was built without {feature.option}", remedy)
    ours, theirs = _parse_release(host.release), _parse_release(owner_release)
    if ours >= (_parse_release(feature.since) or theirs):
        return None
    if ours[:2] == theirs[:2] and ours >= theirs:  # This is the owner's kernel or an update of it.
        return None
    if not feature.since:
        return Finding(f"{subject} may not support", remedy, certain=False)
    remedy += f", or with Linux {feature.since} or newer"
    if re.search("Debian|Ubuntu", host.version):
        return Finding(f"{subject} does not support", remedy)
    return Finding(f"{subject} supports only if its vendor has backported it", remedy, certain=False)


def _parse_release(release: str) -> tuple[int, ...]:
    """Return the leading numbers of a kernel release, such as (5, 14, 0, 427) for 5.14.0-427.el9.x86_64."""
    return tuple(map(int, re.findall(r"\d+", re.split(r"[^\d.-]", release)[0])))


async def _driver_findings(filesystem: str, run: Run) -> list[Finding]:
    if not filesystem or filesystem in (await asyncio.to_thread(_FILESYSTEMS.read_text)).split():
        return []
    try:
        await run("modprobe", "--dry-run", "--quiet", f"fs-{filesystem}")
    except CommandFailed:
        problem = f"this standby's kernel {os.uname().release} has no driver for {filesystem}"
        return [Finding(problem, "install that kernel's modules, or boot a kernel that has the driver")]
    return []
