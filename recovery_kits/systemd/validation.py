"""Determines whether a node can load a unit, and what must match on the other nodes."""

from __future__ import annotations

import re

from agent.system.text import shell_word
from recovery_kits.contract import Finding, Run, Same
from recovery_kits.systemd import guard
from recovery_kits.systemd.unit import UnitStatus, split_list

_REQUIREMENT_PROPERTIES = "FragmentPath,DropInPaths,ExecStart,User,Group"


def load_findings(unit: UnitStatus) -> list[Finding]:
    """Return a finding if the unit is missing, masked or invalid."""
    name = unit.name
    if unit.load == "not-found":
        return [
            Finding(
                f"the unit {name} does not exist",
                "install the package that provides the unit, or correct `unit`",
                code="cannot-start",
            )
        ]
    if unit.load == "masked":
        return [Finding(f"{name} is masked", f"systemctl unmask {shell_word(name)}", code="masked")]
    if unit.load != "loaded":
        return [Finding(f"systemd cannot load {name}: {unit.load}", f"systemctl status {shell_word(name)}")]
    return []


async def unit_requirements(run: Run, name: str) -> list[Same]:
    """Return the unit's files, executable, user and group. Each node writes its own start guard."""
    output = await run("systemctl", "show", f"--property={_REQUIREMENT_PROPERTIES}", "--", name)
    properties = dict(line.partition("=")[::2] for line in output.splitlines())
    files = [properties.get("FragmentPath", ""), *split_list(properties.get("DropInPaths", ""))]
    program = re.search(r"path=([^ ;]+)", properties.get("ExecStart", ""))
    requirements = [Same("file", file) for file in files if file and f"/{guard.PREFIX}" not in file]
    requirements += [Same("program", program[1])] if program else []
    accounts = [Same("user", properties.get("User", "")), Same("group", properties.get("Group", ""))]
    return requirements + [account for account in accounts if account.name and not account.name.isdigit()]
