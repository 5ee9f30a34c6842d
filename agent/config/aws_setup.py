"""Derives from a configuration the `kage aws setup` command that its account needs."""

import shlex
import tomllib
from functools import lru_cache
from ipaddress import ip_interface

from agent.config import records
from agent.config.model import Config
from agent.config.ports import CLUSTER_PORT

SECOND_PATH = "second"  # The comm path that `--second-path` adds.


def find_setup_command(config: Config) -> str:
    """Return the set-up command if `kage init` has written the configuration on AWS, and otherwise "".

    Any other configuration may use a table and tags for which the command would not give permissions.
    """
    return setup_command(config.text) if config.records.get(records.PLATFORM) == "aws" else ""


@lru_cache(maxsize=1)  # Every status report asks for it.
def setup_command(config_text: str) -> str:
    """Return the command that prepares the account for the nodes of a valid configuration."""
    values = tomllib.loads(config_text)
    recorded = records.read_records(config_text, values)
    cluster = values["cluster"]
    path = min(values["comm_path"].values(), key=lambda table: table.get("priority", 0))
    hosts = {name: address for name, address in path.items() if name not in {"port", "priority"}}
    witnesses = [hosts.pop(name) for name in cluster.get("witnesses", ()) if name in hosts]
    resources = [
        resource
        for hierarchy in values.get("hierarchy", {}).values()
        for resource in hierarchy.get("resource", {}).values()
    ]
    routed = (
        ip_interface(resource["destination"]).ip
        for resource in resources
        if resource.get("kit") == "route" and "/" in resource.get("destination", "")
    )
    vip = recorded.get(records.VIP) or next(routed, None)
    port = path.get("port", cluster.get("port", CLUSTER_PORT))
    second = values["comm_path"].get(SECOND_PATH, path)
    members = [*hosts, *cluster.get("witnesses", ())]
    has_second = second is not path and all(name in second for name in members)
    options = [
        ("--nodes", ",".join(hosts.values())),
        *(("--witness", address) for address in witnesses),
        *([("--second-path", ",".join(second[name] for name in members))] if has_second else []),
        *([("--vip", vip)] if vip else []),
        *([("--port", port)] if port != CLUSTER_PORT else []),
        *(("--notify", address) for address in recorded.get(records.RECIPIENTS, ())),
    ]
    schedules = [table["backup"] for table in values.get("hierarchy", {}).values() if "backup" in table]
    options += [("--copy-backups-to", table["copy_to"]) for table in schedules if "copy_to" in table][:1]
    words = [str(word) for pair in options for word in pair] + ["--with-backups"] * bool(schedules)
    return shlex.join(["kage", "aws", "setup", cluster["name"], *words])
