"""Finds host problems for the `nfs` kit: missing prerequisites, or a competing NFS server."""

import asyncio

from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.contract import CommandFailed, Finding, Run
from recovery_kits.nfs.server import INSPECT_ERRORS, NfsServer
from recovery_kits.sdk.output import read_output

_PROGRAMS = ("exportfs", "mount", "modprobe", "nfsdcld", "rpc.mountd", "rpc.nfsd", "unshare")
# The second unit outlives the first, and its daemon competes with the kit's for the records of the clients.
HOST_UNITS = ("nfs-server.service", "nfsdcld.service")
DISABLE_COMMAND = f"systemctl disable --now {' '.join(HOST_UNITS)}"
_UNIT = HOST_UNITS[0]


async def validate_host(server: NfsServer, run: Run) -> list[Finding]:
    """Check the NFS programs, kernel module and systemd unit, and look for another NFS server."""
    missing = [name for name in _PROGRAMS if await asyncio.to_thread(find_program, name) is None]
    if missing:
        return [
            Finding(
                f"required programs are not installed: {', '.join(missing)}",
                f"{install_hint(*missing)}, and then `{DISABLE_COMMAND}`",
            )
        ]
    results = []
    try:
        await run("modprobe", "--dry-run", "nfsd")
    except CommandFailed as error:
        results.append(
            Finding(f"the nfsd kernel module is unavailable: {error}", "install this kernel's modules")
        )
    if await _is_unit_enabled(run):
        results.append(Finding(f"{_UNIT} starts automatically at boot", DISABLE_COMMAND))
    try:
        state, has_other_tracker = await server.inspect(), await server.has_other_tracker()
    except INSPECT_ERRORS as error:
        return [
            *results,
            Finding(f"cannot check the NFS server: {error}", "check the output of `exportfs -s`"),
        ]
    if state.threads and not state.is_ours:
        results.append(Finding("another NFS server is running on this node", DISABLE_COMMAND))
    elif has_other_tracker:
        problem = "another nfsdcld is running, so clients may lose their locks in a failover"
        results.append(Finding(problem, "systemctl stop nfsdcld.service", note=True))
    return results


async def _is_unit_enabled(run: Run) -> bool:
    try:
        return (await read_output(run, "systemctl", "is-enabled", "--", _UNIT)).strip().startswith("enabled")
    except CommandFailed, FileNotFoundError:  # The unit is disabled or masked, or the host has no systemd.
        return False
