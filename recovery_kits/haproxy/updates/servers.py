"""Adds, reweights and removes the servers of a running HAProxy through its Runtime API.

A server that is being added or removed has the weight 0, which hides it from the pool's monitor.

Invariants:
- A new server receives no request before it has its affinity cookie and has passed its health check.
- Servers are removed only after the checks of the new ones have a result, so a replacement causes no gap.
- The connections of a removed server may continue for `reload_grace`.
- The commands are derived from what HAProxy reports, so an interrupted update can be repeated.
"""

import asyncio
import functools
import re
import shlex
import time
from collections.abc import Iterator, Mapping

from recovery_kits.haproxy.configuration.backend import ServerList
from recovery_kits.haproxy.members import leave_maintenance
from recovery_kits.haproxy.proxy import Proxy
from recovery_kits.haproxy.updates import ReloadRequiredError
from recovery_kits.haproxy.updates.server_state import ServerState, parse_server_states

_RECONCILE_INTERVAL_S = 30.0  # The interval between comparisons while nothing changes.
_ADDED = "New server registered."
_Running = Mapping[str, ServerState]


class ServerUpdater:
    """Keeps the servers in HAProxy equal to the configured ones."""

    def __init__(self, proxy: Proxy, grace_s: float) -> None:
        self._proxy, self._grace_s = proxy, grace_s
        self._applied: Mapping[str, ServerList] | None = None
        self._due_s = 0.0
        self._deadlines = dict[str, float]()  # When the connections of each removed server are closed.

    async def update(self, pools: Mapping[str, ServerList]) -> None:
        """Apply `pools`, and advance pending removals. Raise ReloadRequiredError or OSError on failure."""
        is_changed, now_s = pools is not self._applied, time.monotonic()
        if not is_changed and now_s < self._due_s:
            return
        deadlines, due_s = dict[str, float](), now_s + _RECONCILE_INTERVAL_S
        for name, pool in pools.items():
            running = await self._add_servers(name, pool, is_changed=is_changed)
            wanted = {server.name for server in pool.servers}
            removed = [state for state in running.values() if state.name not in wanted]
            if removed and any(running[server].awaits_check for server in wanted):
                removed, due_s = [state for state in removed if state.is_hidden], now_s
            for state in removed:
                target = f"{name}/{state.name}"
                deadlines[target] = self._deadlines.get(target, now_s + self._grace_s)
                await self._remove_server(pool, state, is_overdue=now_s >= deadlines[target])
                due_s = min(due_s, deadlines[target] if state.is_in_maintenance else now_s)
        self._applied, self._deadlines, self._due_s = pools, deadlines, due_s

    async def _add_servers(self, name: str, pool: ServerList, *, is_changed: bool) -> _Running:
        """Add the missing servers of one pool, correct the weights, and return the resulting states."""
        running = await self._states(name)
        if additions := await asyncio.to_thread(lambda: list(_add_commands(name, pool, running))):
            response = await self._proxy.execute_all(additions)
            running = await self._states(name)
            if any(server.name not in running for server in pool.servers):
                refusal = response.replace(_ADDED, "").strip().partition("\n")[0]
                raise ReloadRequiredError(f"HAProxy refused `add server`: {refusal}")
        commands = await asyncio.to_thread(
            lambda: list(_enable_commands(name, pool, running, is_changed=is_changed))
        )
        if not commands:
            return running
        await self._proxy.execute_all(commands)
        return await self._states(name)

    async def _remove_server(self, pool: ServerList, state: ServerState, *, is_overdue: bool) -> None:
        """Take the next step in the removal of a server.

        An idle server is not deleted early, because HAProxy 2.6 does not notice every reference that a
        client's session still holds to it.
        """
        target = f"{state.pool}/{state.name}"
        commands = [] if state.is_hidden else [f"set server {target} weight 0"]
        if state.is_in_maintenance:
            if is_overdue:  # HAProxy refuses the deletion until the connections are gone.
                is_idle = await self._is_idle(state)
                commands.append(f"del server {target}" if is_idle else f"shutdown sessions server {target}")
        elif (
            is_overdue or not pool.settings.cuts_sessions or (state.is_hidden and await self._is_idle(state))
        ):
            commands.append(f"set server {target} state maint")  # This also moves clients with affinity.
        await self._proxy.execute_all(commands)

    async def _is_idle(self, state: ServerState) -> bool:
        output = await self._proxy.execute(f"show stat {state.pool} 4 {state.server_id}")
        rows = [line.split(",") for line in output.splitlines()[1:] if line]
        return all(queued == current == "0" for _, _, queued, _, current, *_ in rows)

    async def _states(self, pool: str) -> _Running:
        output = await self._proxy.execute(f"show servers state {pool}")
        return (await asyncio.to_thread(parse_server_states, output)).get(pool, {})


def _add_commands(name: str, pool: ServerList, running: _Running) -> Iterator[str]:
    """Yield the commands that create the missing servers, which HAProxy leaves in maintenance."""
    missing = [server for server in pool.servers if server.name not in running]
    if pool.settings.balance == "first-alive":
        wanted = [server.name for server in pool.servers]
        remaining = filter(set(wanted).__contains__, running)
        if [*remaining, *(server.name for server in missing)] != wanted:
            raise ReloadRequiredError(f"the order of the backends of {name} has changed")
    for server in missing:
        target = f"{name}/{server.name}"
        options = _as_cli_arguments(server.options)
        yield f"add server {target} {server.at} weight {server.weight} {options};set server {target} weight 0"


def _enable_commands(name: str, pool: ServerList, running: _Running, *, is_changed: bool) -> Iterator[str]:
    """Yield the commands that put the hidden servers of `pool` into service, and that correct weights."""
    states = [(server, running[server.name]) for server in pool.servers]
    if pool.has_dynamic_cookies and any(state.is_hidden for _, state in states):
        yield f"enable dynamic-cookie backend {name}"  # `add server` does not compute the cookie.
    for server, state in states:
        target, weight = f"{name}/{server.name}", str(server.weight)
        set_weight = f"set server {target} weight {weight}"
        is_reweighted = pool.settings.weights == "fixed" or (is_changed and state.initial_weight != weight)
        if state.is_hidden and state.is_in_maintenance:
            yield f"enable health {target};{leave_maintenance(target, 'ready')};{set_weight}"
        elif state.is_hidden or (is_reweighted and state.weight != weight):
            yield set_weight


@functools.lru_cache(maxsize=16)
def _as_cli_arguments(options: str) -> str:
    """Convert options from the syntax of haproxy.cfg to that of the Runtime API, which has no quotes."""
    return " ".join(re.sub(r"([\\; \t])", r"\\\1", word) for word in shlex.split(options))
