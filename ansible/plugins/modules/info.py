"""The module `info`, which reports a host's part in its cluster."""

from __future__ import annotations

import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.kagemusha.cluster.plugins.module_utils import kage

DOCUMENTATION = """
module: info
short_description: Report a host's part in its cluster
description: Reports whether the host is a member of a cluster, what it runs, and whether it needs a reboot.
author: The Kagemusha authors
options:
  package: {description: A .deb or .rpm file of Kagemusha to compare with the installed one., type: path}
"""
EXAMPLES = """
- name: Inspect the host
  kagemusha.cluster.info:
  register: host
"""
RETURN = """
installed: {description: Whether the host has the kage command., returned: success, type: bool}
member: {description: Whether the host has a cluster's configuration., returned: success, type: bool}
cluster: {description: The cluster's name. It is empty without a running agent., returned: success, type: str}
owned: {description: The hierarchies that the node owns., returned: success, type: list, elements: str}
departing: {description: Whether the node has run kage leave., returned: success, type: bool}
release:
  description: The major and minor version of the running agent. It is empty without one.
  returned: success
  type: list
  elements: int
oldest_release:
  description: The major and minor version of the oldest peer that the given package allows, if any.
  returned: success
  type: list
  elements: int
needs_reboot: {description: Whether an installed update needs a reboot., returned: success, type: bool}
needs_install: {description: Whether the given package is not fully installed., returned: success, type: bool}
"""
# Debian's packages create the first file, and Amazon Linux's smart-restart creates the second.
REBOOT_MARKERS = (Path("/run/reboot-required"), Path("/run/smart-restart/reboot-hint-marker"))
# An update of these packages makes `needs-restarting --reboothint` advise a reboot.
CORE_RPMS = (
    *("kernel", "kernel-core", "kernel-rt", "linux-firmware", "microcode_ctl"),
    *("glibc", "systemd", "dbus", "dbus-broker", "dbus-daemon"),
)


def needs_reboot(module: AnsibleModule) -> bool:
    """Return whether a package has requested a reboot, or a core package was installed since the last one."""
    if any(marker.exists() for marker in REBOOT_MARKERS):
        return True
    # Debian creates its marker for a kernel only if unattended-upgrades is installed.
    (boot_time,) = re.findall(r"(?m)^btime (\d+)$", Path("/proc/stat").read_text())
    if any(kernel.lstat().st_ctime > int(boot_time) for kernel in Path("/boot").glob("vmlinuz-*")):
        return True
    if program := module.get_bin_path("needs-restarting"):
        return module.run_command([program, "--reboothint"])[0] == 1
    # `dnf needs-restarting` is no substitute, because it also exits with 1 if its plugin is missing.
    rpm = module.get_bin_path("rpm")
    output = module.run_command([rpm, "-q", r"--queryformat=%{INSTALLTIME}\n", *CORE_RPMS])[1] if rpm else ""
    return any(int(time) > int(boot_time) for time in re.findall(r"(?m)^\d+$", output))


def is_installed(module: AnsibleModule, package: str) -> bool:
    """Return whether the version in the file `package` is installed, and its installation has finished."""
    if package.endswith(".deb"):
        given = ["dpkg-deb", "--show", "--showformat=${Version} installed", package]
        present = ["dpkg-query", "--show", "--showformat=${Version} ${db:Status-Status}", "kagemusha"]
    else:
        given = ["rpm", "--query", "--package", package]
        present = ["rpm", "--query", "kagemusha"]
    code, wanted, _ = module.run_command(given, expand_user_and_vars=False)
    return code == 0 and wanted == module.run_command(present, expand_user_and_vars=False)[1]


def parse_release(version: str) -> list[int]:
    """Return the major and minor number of a version, or [] if it has none."""
    match = re.match(r"(\d+)\.(\d+)", version)
    return [int(number) for number in match.groups()] if match else []


def read_oldest_release(module: AnsibleModule, package: str) -> list[int]:
    """Return the oldest release beside which the file `package` installs, or [] if it names none."""
    if package.endswith(".deb"):
        argv = ["dpkg-deb", "--info", package, "preinst"]
    else:
        argv = ["rpm", "--query", "--package", "--scripts", package]
    match = re.search(r"(?m)^oldest_release=(.+)", module.run_command(argv, expand_user_and_vars=False)[1])
    return parse_release(match[1]) if match else []


def main() -> None:
    """Run the module."""
    module = AnsibleModule(argument_spec={"package": {"type": "path"}}, supports_check_mode=True)
    package = module.params["package"]
    installed = module.get_bin_path("kage") is not None
    status = (kage.read_status(module) if installed else None) or {}
    module.exit_json(
        installed=installed,
        member=bool(status) or kage.CONFIG.exists(),
        cluster=status.get("cluster", ""),
        owned=[view["name"] for view in status.get("hierarchies", ()) if view["owner"] == status["node"]],
        departing=bool(status.get("departing")),
        release=parse_release(status.get("version", "")),
        oldest_release=read_oldest_release(module, package) if package else [],
        needs_reboot=needs_reboot(module),
        needs_install=bool(package) and not is_installed(module, package),
    )


if __name__ == "__main__":
    main()
