"""The module `data_packages`, which finds the packages that own files in the protected filesystems."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.kagemusha.cluster.plugins.module_utils import kage

DOCUMENTATION = """
module: data_packages
short_description: Find the packages that own files in the protected filesystems
description: An update of such a package reaches the data only on the node that has the filesystem mounted.
author: The Kagemusha authors
options:
  patterns:
    description: The names of the packages to consider, which may contain wildcards.
    type: list
    elements: str
    default: ["*"]
"""
EXAMPLES = """
- name: Find the packages with files in the data
  kagemusha.cluster.data_packages:
  register: found
"""
RETURN = """
packages: {description: The installed packages with such files., returned: success, type: list, elements: str}
live: {description: Those whose files are mounted on this node., returned: success, type: list, elements: str}
"""
DPKG_INFO = Path("/var/lib/dpkg/info")
# The nodes' system Python may have no TOML parser.
MOUNT_POINT = re.compile(r"""^[^#\n]*?\bmount_point["']?\s*=\s*(["'])(/.*?)\1""", re.MULTILINE)


def list_packaged_files(module: AnsibleModule) -> Iterator[tuple[str, str]]:
    """Yield the package and the path of each regular file that dpkg or rpm has installed."""
    lists = sorted(DPKG_INFO.glob("*.md5sums"))
    for file in lists:
        for path in re.findall(r"(?m)^\w+  (.*)$", file.read_text(errors="replace")):
            yield file.stem.partition(":")[0], f"/{path}"
    if not lists and (rpm := module.get_bin_path("rpm")):
        query = [rpm, "-qa", r"--queryformat=[%{=NAME}\t%{FILEDIGESTS}\t%{FILENAMES}\n]"]
        _, output, _ = module.run_command(query, check_rc=True)
        yield from re.findall(r"(?m)^(\S+)\t\w+\t(/.*)$", output)


def list_held_packages(module: AnsibleModule) -> set[str]:
    """Return the packages that the operator has pinned. APT fails if an update names one of them."""
    apt_mark = module.get_bin_path("apt-mark")
    output = module.run_command([apt_mark, "showhold"], check_rc=True)[1] if apt_mark else ""
    return {name.partition(":")[0] for name in output.split()}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={"patterns": {"type": "list", "elements": "str", "default": ["*"]}},
        supports_check_mode=True,
    )
    active = kage.run(module, "config", "show", codes=(kage.OK, kage.NO_AGENT))
    text = active.documents[-1]["text"] if active.code == kage.OK else kage.CONFIG.read_text(errors="replace")
    is_mounted = {
        os.path.realpath(path) + "/": module.run_command(["mountpoint", "-q", path])[0] == 0
        for _, path in MOUNT_POINT.findall(text)
    }

    @cache
    def find_mount_points(directory: str) -> list[str]:
        real = os.path.realpath(directory) + "/"
        return [point for point in is_mounted if real.startswith(point)]

    packages = set()
    live = set()
    for package, path in list_packaged_files(module) if is_mounted else ():
        points = find_mount_points(path.rpartition("/")[0] or "/")
        if points and any(fnmatchcase(package, pattern) for pattern in module.params["patterns"]):
            packages.add(package)
            if any(is_mounted[point] for point in points):
                live.add(package)
    held = list_held_packages(module) if packages else set()
    module.exit_json(packages=sorted(packages - held), live=sorted(live - held))


if __name__ == "__main__":
    main()
