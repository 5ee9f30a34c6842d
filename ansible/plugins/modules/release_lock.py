"""The module `release_lock`, which keeps a host that sees no updates from appearing up to date."""

from __future__ import annotations

import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: release_lock
short_description: Check that an Amazon Linux host can see newer updates
description:
  - Amazon Linux 2023 reads only the repository of its installed release, unless dnf is given another.
  - The module fails if all packages are to be updated and no release was chosen. Other locks cause a warning.
author: The Kagemusha authors
options:
  packages: {description: The packages to update., type: list, elements: str, required: true}
  root: {description: The root directory of the installation., type: path, default: /}
"""
EXAMPLES = """
- name: Check that the host is not locked to its release
  kagemusha.cluster.release_lock:
    packages: ["*"]
"""


def read_text(path: Path) -> str:
    """Return the text of a file without surrounding white space, or "" if it does not exist."""
    return path.read_text(errors="replace").strip() if path.exists() else ""


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "packages": {"type": "list", "elements": "str", "required": True},
            "root": {"type": "path", "default": "/"},
        },
        supports_check_mode=True,
    )
    root = Path(module.params["root"])
    system = dict(re.findall(r"""(?m)^(\w+)=["']?([^"'\n]*)""", read_text(root / "etc/os-release")))
    chosen = read_text(root / "etc/dnf/vars/releasever")
    if system.get("ID") == "amzn" and system.get("VERSION_ID") != "2" and chosen != "latest":
        text = (
            f"This host is locked to {chosen or 'its installed release'}, so it sees no later updates and "
            "may be out of date. Add `-e kagemusha_patch_releasever=VERSION`, with `latest` or a version "
            "that `dnf check-release-update` lists."
        )
        if not chosen and "*" in module.params["packages"]:
            module.fail_json(msg=text)
        module.warn(text)
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
