"""The desired state of a pool survives the faults of voters, and those faults move no instance."""

import asyncio

from agent.pools import replication
from tests.simulation.services.registry import Patch, mutant, simulation
from tests.support.virtual_cluster import Host, VirtualCluster, cluster_toml

VOTERS, WORKERS = "abc", "de"
POOL = """
[pool.shop]
nodes = ["d", "e"]
least = 2
most = 2
mode = "automatic"

[pool.shop.resource.shop-app]
kit = "virtual"
id = "shop-app"
is_instance = true
"""
REACTION_S = 20.0  # the time that the coordinator gets to start or stop an instance by mistake


@simulation(seeds=4)
async def pool_replication(cluster: VirtualCluster) -> None:
    """Stop a pool's instance and fail voters. The acknowledged command must stay in effect."""
    random = cluster.random
    await cluster.start(
        cluster_toml(VOTERS + WORKERS, settings='workers = ["d", "e"]', hierarchies={}) + POOL
    )
    await cluster.until(lambda: cluster.hosts_running("shop-app") == list(WORKERS), what="both instances")
    stopped, kept = random.sample(WORKERS, 2)
    absent = cluster[random.choice(VOTERS)]  # This voter misses the command.
    absent.power_off()
    await asyncio.sleep(5)
    voters = [cluster[name] for name in VOTERS]
    receiver = random.choice([host for host in voters if host is not absent])
    result = await receiver.kage("pool", "stop", "shop", "--node", stopped)
    assert result.code == 0, f"a majority did not accept the command: {result.stderr}"
    await cluster.until(lambda: cluster.hosts_running("shop-app") == [kept], what="the instance to stop")
    since_s = cluster.now_s
    victims = random.sample(voters, random.choice((1, 2, 3)))
    await asyncio.gather(*(_fail_temporarily(host) for host in victims))
    cluster.network.heal()
    for host in voters:
        host.boot()
    await asyncio.sleep(REACTION_S)
    for change in cluster.happened("started", "stopped", since_s=since_s):
        raise AssertionError(f"faults of voters {change.kind} the instance on {change.host}")
    files = [host.state_dir / replication.FILE for host in voters]
    states = {file.read_bytes() if file.exists() else b"" for file in files}
    assert len(states) == 1, "the voters have stored different pool states"


async def _fail_temporarily(host: Host) -> None:
    random = host.cluster.random
    await asyncio.sleep(random.uniform(0, 2))
    random.choice((host.power_off, host.kill_agent, lambda: host.cluster.network.isolate(host.name)))()
    await asyncio.sleep(random.uniform(0, 8))


@mutant(pool_replication, "faults of voters", first_seed=8)
def pool_state_not_loaded_from_disk() -> list[Patch]:
    """Make a restarted voter forget the desired state that it has stored."""
    return [(replication.StateReplicator, "load", lambda _replicator: asyncio.sleep(0))]
