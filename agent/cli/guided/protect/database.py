"""Plans the protection of a PostgreSQL, MariaDB or MySQL server, whose data is moved to a new mirror.

Invariants:
- A database is never protected without a mirror, because a failover would start the standby's own data.
- A server that the cluster already runs is never stopped or moved.
- Whatever can be checked is checked before the server is stopped.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from agent.cli import exits
from agent.cli.guided import host
from agent.cli.guided.protect import engines, storage, tables
from agent.cli.guided.protect.address import plan_address
from agent.cli.guided.protect.cluster import Cluster, Plan
from agent.cli.guided.protect.engines import Engine, Server
from agent.cli.guided.protect.move import Move, load_record
from agent.cli.guided.protect.tree_copy import total_bytes
from agent.cli.guided.steps import Step, StepError
from agent.cli.ui.terminal import ProgressLine, print_line
from agent.system.text import shell_word
from recovery_kits.contract import CommandFailed, Health, KitError, VerifiesTakeover

ASSUMED_BYTES_PER_S = 50e6  # The default throughput of an EBS volume, shared with the mirror's first resync.
RESTART_S = 10  # The usual time to stop a server, apply the configuration and start the server again.
CHECK_TIMEOUT_S = 300.0


def plan(cluster: Cluster, engine: Engine) -> Plan:
    """Return the steps that are needed to protect the database. Raise StepError if that would be unsafe."""
    options, name = cluster.options, _hierarchy_name(cluster, engine)
    if options.check:
        raise StepError(f"{engine.title} is checked with a query", "omit --check", exits.USAGE)
    if protected := cluster.resources(engine.kit, of=name):
        return _plan_remainder(cluster, engine, name, protected[0][1])
    if not options.mirror:
        raise StepError(
            f"the data of {engine.title} is not replicated, so a failover would serve the other node's stale "
            "or empty copy; nothing was changed",
            "attach a blank disk to every node, and run `kage protect "
            f"{shell_word(options.service)} --mirror DISK`; for "
            f"shared storage, see recovery_kits/{engine.kit}/README.md",
        )
    cluster.require_standbys()
    tag, disks, move = f"{name}-server", storage.Storage(cluster, name), _find_move(cluster, engine, name)
    server, address = move.server, plan_address(cluster, name, tag, may_join=False)
    comment = "The cluster starts and stops this server, so systemd must not start it on any node."
    keys = {**server.resource_keys(move.target), "depends_on": [disks.filesystem_tag]}
    table, host_steps = tables.resource_table(name, tag, comment, keys), storage.plan_host(name)
    standby = f"kage protect {engine.kit} --standby" + (f" --hierarchy {name}" if options.hierarchy else "")
    cluster.validate(
        tables.append(cluster.text, ("" if disks.is_configured else disks.tables) + table + address.tables),
        fixable=["AUTO -all", f"mkdir -p {shell_word(storage.mount_point(name))},"],
        standby_command=standby,
    )
    data_bytes = total_bytes(Path(server.data))
    disks.require_usable_disk(data_bytes)
    widens = engine.kit == "postgresql" and address.ip is not None and not server.listens_everywhere
    notes = disks.notes()
    if widens:
        notes.append("the server will listen on all addresses. pg_hba.conf still decides who may connect.")
    elif address.ip is not None and not server.listens_everywhere:
        notes.append(f"clients cannot reach {address.ip} until you set bind-address = * on every node.")
    steps = [
        *host_steps,
        disks.step(),
        Step(
            f"{engine.title} moved from {server.data} to {move.target}",
            partial(_move, cluster, disks, move, table, widens=widens),
            mark="~",
            detail=f"{_describe_downtime(move, data_bytes)}\n{table}",
        ),
        *address.steps,
        _disabling_step(server),
    ]
    return Plan(
        hierarchy=name, steps=steps, port=server.port, notes=notes, closing_notes=_describe_move(move)
    )


def plan_standby(cluster: Cluster, engine: Engine) -> list[Step]:
    """Return the steps that prepare this node to take over a database that runs on another node."""
    name = _hierarchy_name(cluster, engine)
    is_moving = cluster.hierarchy(name) is not None and not cluster.resources(engine.kit, of=name)
    if is_moving and _record_path(cluster, name).exists():
        raise StepError(
            f"the database of {name} is being moved from {cluster.me}", "use --standby on the other nodes"
        )
    units = engines.find_units(engine, cluster.options.service)
    for unit in filter(host.is_running, units):
        manager = _managing_hierarchy(cluster, engine, unit)
        if manager and (view := cluster.view(manager)) and view.owner == cluster.me:
            hint = "use --standby on the other nodes"
            raise StepError(f"{cluster.me} is the active node of {manager}, which runs {unit}", hint)

    def retire(unit: str) -> None:
        engines.disable(unit)
        host.systemctl("stop", "--", unit)

    stops = [
        Step(
            f"{unit} stopped on {cluster.me}, and disabled at boot",
            partial(retire, unit),
            done=not (engines.starts_at_boot(unit) or host.is_running(unit)),
            mark="~",
            detail=(
                "This node's own database goes offline. Its files are "
                "kept, but the cluster does not use them."
            ),
        )
        for unit in units
    ]
    return [*stops, *storage.plan_host(name)]


def _hierarchy_name(cluster: Cluster, engine: Engine) -> str:
    """Return the hierarchy that the operator has named, the first with such a database, or a new name."""
    existing = (name for name, _, _ in cluster.resources(engine.kit))
    return str(cluster.options.hierarchy or next(existing, engine.kit))


def _managing_hierarchy(cluster: Cluster, engine: Engine, unit: str) -> str | None:
    """Return the hierarchy that manages the server of a running unit, by its unit or its data directory."""
    properties = host.show_unit(unit)
    units = {unit, properties["Id"], *properties["PartOf"].split()}
    data = Path(f"/proc/{properties['MainPID']}/cwd").resolve()
    for name, _, resource in cluster.resources("systemd", engine.kit):
        if resource.get("unit") in units or ("data" in resource and Path(resource["data"]).resolve() == data):
            return name
    return None


def _plan_remainder(cluster: Cluster, engine: Engine, name: str, tag: str) -> Plan:
    """Return the steps that may remain once the cluster manages the database."""
    server = load_record(_record_path(cluster, name))
    other = engines.find_server(engine, cluster.options.service)
    if other is not None and _managing_hierarchy(cluster, engine, other.unit) != name:
        raise StepError(
            f"{name} already has a database, and {other.unit} runs another one on {cluster.me}",
            "to protect that one too, add --hierarchy with a new name; to stop it, use --standby",
        )
    address = plan_address(cluster, name, tag, may_join=False)
    steps = [Step(f"{engine.title} in the hierarchy {name}", lambda: None, done=True), *address.steps]
    if server is None:
        return Plan(hierarchy=name, steps=steps, port=None)
    notes = _describe_move(_new_move(cluster, name, server))
    return Plan(
        hierarchy=name, steps=[*steps, _disabling_step(server)], port=server.port, closing_notes=notes
    )


def _find_move(cluster: Cluster, engine: Engine, name: str) -> Move:
    """Return the move that an earlier run has committed, or else a new move of this node's server."""
    recorded = load_record(_record_path(cluster, name))
    if recorded is not None and (move := _new_move(cluster, name, recorded)).is_committed:
        return move
    if (existing := cluster.hierarchy(name)) is not None and existing["nodes"][0] != cluster.me:
        first = existing["nodes"][0]
        raise StepError(f"the move of {name} was started on {first}", f"run this command on {first}")
    running = engines.find_server(engine, cluster.options.service)
    if (server := running or recorded) is None:
        raise StepError(
            f"systemd runs no {engine.title} server on {cluster.me}",
            "start the server, or run this command on the node where it runs",
        )
    if running is not None and (manager := _managing_hierarchy(cluster, engine, running.unit)):
        raise StepError(
            f"the hierarchy {manager} already manages {running.unit}, and would restart it during the move",
            "delete that resource from the configuration, start the unit, and run the same command again",
        )
    keys = {**server.resource_keys(Path(server.data)), "config": server.config}
    _require_movable(cluster, keys, is_running=running is not None)
    return _new_move(cluster, name, server)


def _require_movable(cluster: Cluster, keys: Mapping[str, object], *, is_running: bool = False) -> None:
    """Raise StepError unless the kit accepts the server, and all of its data is in the data directory."""
    data = Path(str(keys["data"]))

    async def find_problems() -> list[str]:
        # The plan disables Debian's automatic start.
        findings = [
            item for item in await kit.validate() if not item.note and "start.conf" not in item.remedy
        ]
        problems = [f"{finding.problem} ({finding.remedy})" for finding in findings]
        if is_running and (check := await kit.quick_check()).health is not Health.OK:
            problems.append(f"{check.why} (see recovery_kits/{kit.kind}/README.md)")
        paths = await kit.data_paths() if isinstance(kit, VerifiesTakeover) and not problems else ()
        return problems + [
            f"{item.what} {item.path.resolve()} would stay behind (put "
            "it in the data directory, and refer to "
            "it by a relative path)"
            for item in paths
            if not item.path.resolve().is_relative_to(data)
        ]

    async def check_in_time() -> list[str]:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await find_problems()

    with cluster.trial(keys) as (kit, _):
        try:
            problems = asyncio.run(check_in_time())
        except (CommandFailed, KitError, TimeoutError) as error:
            problems = [f"cannot inspect the server: {str(error) or 'the check timed out'}"]
    if problems:
        raise StepError(
            "\n  ".join(["the database cannot be moved safely, and was not changed", *problems]),
            "fix these problems, and run the same command again",
        )


def _move(cluster: Cluster, disks: storage.Storage, move: Move, table: str, *, widens: bool) -> None:
    def adapt(copy: Path) -> None:
        if move.server.kit == "postgresql":
            engines.move_postgresql_config(move.server, copy, listen_everywhere=widens)

    disks.mount_here()
    hint = "run the same command again; until then, the database may be stopped"
    with ProgressLine(enabled=not cluster.options.json) as progress:
        try:
            stopped_at_s = move.run(
                adapt=adapt,
                verify=lambda copy: _require_movable(cluster, move.server.resource_keys(copy)),
                activate=partial(cluster.add, table),
                on_progress=progress.update,
            )
        except KeyboardInterrupt as error:
            raise StepError("interrupted", hint if move.is_committed else "", exits.INTERRUPTED) from error
    cluster.await_in_service(disks.name)
    if not cluster.options.json:
        print_line(f"The database is online again after {time.monotonic() - stopped_at_s:.0f} s.")


def _disabling_step(server: Server) -> Step:
    return Step(
        f"{server.unit} disabled at boot, because the cluster starts the database",
        partial(engines.disable, server.unit),
        done=not engines.starts_at_boot(server.unit),
        mark="~",
    )


def _describe_downtime(move: Move, data_bytes: int) -> str:
    if move.is_committed:
        return (
            "An earlier run has copied the data. Downtime: the database is stopped until this step is done."
        )
    longest_s = RESTART_S + data_bytes / ASSUMED_BYTES_PER_S
    return (
        f"Copies {data_bytes / 1e6:,.0f} MB while the database is online, and keeps the original.\n"
        "Downtime: the database then stops, and the files that have changed meanwhile are copied again.\n"
        f"Expect about {RESTART_S} s, or {longest_s:,.0f} s if every file has changed "
        f"(at {ASSUMED_BYTES_PER_S / 1e6:.0f} MB/s). All clients are disconnected."
    )


def _describe_move(move: Move) -> list[str]:
    notes = [f"the original data is kept in {move.server.data}, and is no longer updated."]
    if move.server.kit == "postgresql":
        notes.append(f"postgresql.conf and pg_hba.conf are now in {move.target}.")
    return notes


def _new_move(cluster: Cluster, name: str, server: Server) -> Move:
    return Move(server=server, target=storage.mount_point(name) / "data", record=_record_path(cluster, name))


def _record_path(cluster: Cluster, name: str) -> Path:
    return Path(cluster.options.state_dir, "protect", f"{name}.json")
