"""A cluster of real agents in virtual time, which is deterministic for each seed.

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", stop="12s"))
        assert (await cluster["b"].kage("in-service", "app")).code == 0
        await cluster["b"].reboot()
        await cluster.settle()
        assert not cluster.happened("fenced", "forced")

    simulate(scenario, seed=1, echo=print)

Call `simulate` from a synchronous test. In a scenario, `asyncio.sleep` and `asyncio.gather` work as usual.

- `Host` has `boot`, `power_off`, `shut_down`, `reboot`, `start_agent`, `stop_agent`, `restart_agent`,
  `kill_agent` and `edit_config`. `kage` runs the real command, and `call` runs a coroutine inside the agent,
  such as `host.call(host.services.config_coordinator.apply(text, dry_run=False))`. `status`, `notices`,
  `agent` and `running` show its state.
- `cluster.network` has `cut`, `isolate`, `heal`, `configure` and `link`. `cluster.arbiter` has the documents.
- `cluster.happened` lists the starts, stops, forced stops and self-fences, including the guardian's.

docs/development/simulation.md describes what is real and what is simulated.
"""

from tests.support.virtual_cluster.cluster import (
    Happening,
    ViolationError,
    VirtualCluster,
    cluster_toml,
    resource_toml,
    simulate,
)
from tests.support.virtual_cluster.host import AgentGoneError, CommandResult, Host
from tests.support.virtual_cluster.network import ARBITER, Link

__all__ = [
    "ARBITER",
    "AgentGoneError",
    "CommandResult",
    "Happening",
    "Host",
    "Link",
    "ViolationError",
    "VirtualCluster",
    "cluster_toml",
    "resource_toml",
    "simulate",
]
