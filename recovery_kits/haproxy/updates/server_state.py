"""Parses HAProxy's `show servers state`, and generates the state file for a reload, without any I/O.

Invariants:
- The state file carries over only health, drains and dynamic weights. HAProxy's own dump also contains
  settings, such as whether TLS is used, which would override the new configuration.
- A backend that a reload adds starts as down, unless its pool would then have no backend that is up.
- After a restart of HAProxy, the same applies to a backend that the last poll found down or drained.

Source: HAProxy 2.6, management guide, section 9.3, "show servers state".
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from recovery_kits.haproxy.configuration.backend import ServerList

EMPTY_STATE = "1\n"  # A state file that contains only the format version.
_STOPPED, _RUNNING = "0", "2"
_MAINTENANCE, _DRAIN = 0x01, 0x08
_CHECK_FAILED = "2"


class ServerState(NamedTuple):
    """The mandatory columns of one line of a state file. The defaults describe an unchecked server."""

    pool_id: str = "0"
    pool: str = ""
    server_id: str = "0"
    name: str = ""
    address: str = "-"
    operational_state: str = _STOPPED
    admin_state: str = "0"
    weight: str = "1"
    initial_weight: str = "1"
    unchanged_s: str = "0"
    check_status: str = "1"
    check_result: str = "0"
    check_health: str = "0"
    check_state: str = "6"  # The check is configured and enabled.
    agent_state: str = "0"
    has_forced_pool_id: str = "0"
    has_forced_id: str = "0"
    host_name: str = "-"
    port: str = "0"
    srv_record: str = "-"

    @property
    def is_in_maintenance(self) -> bool:
        """Return whether a command has disabled the server, which also suspends its health checks."""
        return bool(int(self.admin_state) & _MAINTENANCE)

    @property
    def is_hidden(self) -> bool:
        """Return whether the server is being added or removed, which a weight of 0 marks."""
        return self.weight == "0"

    @property
    def is_serving(self) -> bool:
        """Return whether the server receives new clients."""
        return self.operational_state != _STOPPED and self.admin_state == "0" and not self.is_hidden

    @property
    def awaits_check(self) -> bool:
        """Return whether the server is down only because it has not passed enough health checks yet."""
        is_down = self.operational_state == _STOPPED and not self.is_in_maintenance
        return is_down and self.check_result != _CHECK_FAILED


def parse_server_states(output: str) -> dict[str, dict[str, ServerState]]:
    """Return the servers in the output of `show servers state` by pool and name, in HAProxy's order."""
    pools, width = dict[str, dict[str, ServerState]](), len(ServerState._fields)
    for line in output.splitlines():
        if len(columns := line.split()) >= width and not line.startswith("#"):
            state = ServerState(*columns[:width])
            pools.setdefault(state.pool, {})[state.name] = state
    return pools


def render_state_file(output: str, pools: Mapping[str, ServerList]) -> str:
    """Return the state file for a reload to `pools`, given the current output of `show servers state`."""
    running = parse_server_states(output)
    states = (
        state for name, pool in pools.items() for state in _carry_over(name, pool, running.get(name, {}))
    )
    return _render(states)


def render_restart_state(polled: Mapping[str, Mapping[str, str]], pools: Mapping[str, ServerList]) -> str:
    """Return the state file for a start, given the state of each pool's backends at the last poll, if any."""
    states = list[ServerState]()
    for name, pool in pools.items():
        if "up" not in (known := polled.get(name, {})).values():
            continue
        for server in pool.servers:
            weight, port = str(server.weight), str(server.at.port)
            state = ServerState(pool=name, name=server.name, weight=weight, initial_weight=weight, port=port)
            if known.get(server.name) in {"draining", "closing"}:  # Its sessions must still reach it.
                health = str(pool.settings.check_rise)
                states.append(
                    state._replace(operational_state=_RUNNING, admin_state=str(_DRAIN), check_health=health)
                )
            elif known.get(server.name) != "up":
                states.append(state)
    return _render(states)


def _render(states: Iterable[ServerState]) -> str:
    return EMPTY_STATE + "".join(f"{' '.join(state)}\n" for state in states)


def _carry_over(name: str, pool: ServerList, running: Mapping[str, ServerState]) -> Iterator[ServerState]:
    known = {name: state for name, state in running.items() if not state.is_hidden}
    is_served = any(known[server.name].is_serving for server in pool.servers if server.name in known)
    for server in pool.servers:
        if (state := known.get(server.name)) is None:
            if not is_served:
                continue  # As after a start, the server is up until its first check fails.
            state = ServerState(pool=name, name=server.name)
        weight = str(server.weight)
        keeps_weight = pool.settings.weights == "dynamic" and state.initial_weight == weight
        yield state._replace(
            admin_state=str(int(state.admin_state) & (_MAINTENANCE | _DRAIN)),
            weight=state.weight if keeps_weight else weight,
            initial_weight=weight,
            has_forced_id="0",
            port=str(server.at.port),
        )
