"""Starts and enables a returned service and its addresses on the node that keeps them."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_interface
from pathlib import Path

from agent.api.requests.hosts import HostError
from agent.guided import host
from agent.guided.hosts import system
from agent.guided.hosts.removal import STARTED_BY, flush_units, show
from agent.protect.clients.exports import HOST_EXPORTS
from agent.reconfig.addresses.kept import ADDRESS_UNIT_HEADER, address_unit
from agent.system.files import file_labels
from agent.system.files.atomic_file import replace_file
from agent.system.text import shell_word
from recovery_kits.systemd import guard

ADDRESS_POLL_INTERVAL_S = 2


def keep_addresses(name: str, addresses: Mapping[str, str], units: Sequence[str], config: Path) -> None:
    """Add virtual addresses to their devices, now, at every boot, and whenever they have been removed.

    A stop of the unit removes the addresses. The unit ends by itself once the configuration has one of them
    again, and then removes none, because the cluster moves that address.
    """
    patterns = (f'-e "^[^#]*address *= *.{ip_interface(address).ip}[^0-9a-f:]"' for address in addresses)
    is_unmanaged = f'! grep -qs {" ".join(patterns)} "{config}"'
    lines = [
        f"{ADDRESS_UNIT_HEADER} It is skipped if a cluster has the address again.",
        "[Unit]",
        f"Description=Former virtual IP address of {name}",
        "Wants=network-online.target",
        "After=network-online.target",
        f"Before={' '.join(unit for unit in units if unit.endswith('.service'))}",
        "[Service]",
        "Restart=on-failure",
        f"RestartSec={ADDRESS_POLL_INTERVAL_S}",
        f"ExecCondition=sh -c '{is_unmanaged}'",
    ]
    repairs = ""
    removals = ""
    for address, device in addresses.items():
        add = f"ip address replace {address} dev {device}" + " nodad" * (":" in address)
        lines.append(f"ExecStartPre={add}")
        is_present = f"ip -o address show dev {device} to {ip_interface(address).ip} | grep -q ."
        repairs += f"{is_present} || {add}; "
        removals += f"! {is_present} || ip address del {address} dev {device} || exit; "
    lines.append(f"ExecStart=sh -c 'while sleep {ADDRESS_POLL_INTERVAL_S}; {is_unmanaged}; do {repairs}done'")
    # After a failure, systemd restarts the unit, so the clients keep the addresses meanwhile.
    is_given_up = f'[ "$$SERVICE_RESULT" = success ] && {is_unmanaged}'
    lines.append(f"ExecStopPost=sh -c 'if {is_given_up}; then {removals}fi'")
    lines += ["[Install]", "WantedBy=multi-user.target", ""]
    replace_file(guard.UNITS / address_unit(name), "\n".join(lines).encode(), mode=0o644)
    host.systemctl("enable", "--now", "--", address_unit(name))


def exports_path(name: str) -> Path:
    """Return the file from which the host's NFS server reads the exports of a service."""
    return HOST_EXPORTS.with_suffix(".d") / f"kagemusha-{name}.exports"


def keep_exports(name: str, lines: Sequence[str]) -> None:
    """Configure the host's NFS server with the exports that the cluster had."""
    file_labels.make_directories(exports_path(name).parent)
    text = "\n".join(["# Written by `kage unprotect`.", *lines, ""])
    replace_file(exports_path(name), text.encode(), mode=0o644)


def start(units: Sequence[str]) -> Iterator[str]:
    """Remove the guards and start the units that are not running. Yield a message for each that fails."""
    asyncio.run(guard.remove_guard(system.run_async, *units))
    for unit in units:
        try:
            system.start_unit(unit)
        except HostError as error:
            yield error.text
        else:
            if not host.is_running(unit) and show(unit, "Type") != ["oneshot"]:
                yield f"{unit} is not running; see `systemctl status {shell_word(unit)}`"


def enable(units: Sequence[str]) -> Iterator[str]:
    """Start the units at boot, and yield a message for each that nothing can start."""
    untriggered = [unit for unit in units if set(show(unit, "TriggeredBy")).isdisjoint(units)]
    system.set_all_enabled(untriggered, enabled=True)
    if any(map(system.start_conf, units)):  # This wrapper starts the clusters whose mode is `auto`.
        system.set_enabled("postgresql.service", enabled=True)
    starters = {unit: set(show(unit, STARTED_BY)) for unit in units if not system.unit_state(unit).enabled}
    missing = _find_unstarted(starters)
    for unit in reversed(untriggered):  # A unit that starts later may pull in the earlier ones.
        if unit not in missing:
            continue
        properties = system.show_unit(unit)
        if properties["UnitFileState"] == "transient" or not properties["FragmentPath"]:
            yield f"nothing starts {unit} at boot, because it has no unit file; write and enable one"
        else:
            _add_to_boot_target(unit, Path(properties["FragmentPath"]))
            missing = _find_unstarted({other: starters[other] for other in missing - {unit}})
    if starters:
        system.systemctl("daemon-reload")
    flush_units()


def _find_unstarted(starters: Mapping[str, set[str]]) -> set[str]:
    """Return the units that no unit outside `starters` pulls in, even indirectly."""
    missing = set(starters)
    while started := {unit for unit in missing if starters[unit] - missing}:
        missing -= started
    return missing


def _add_to_boot_target(unit: str, file: Path) -> None:
    """Create the link of `systemctl add-wants`, which itself rejects a generated unit."""
    link = guard.UNITS / "multi-user.target.wants" / unit
    file_labels.make_directories(link.parent, 0o755)
    link.unlink(missing_ok=True)
    link.symlink_to(file)
