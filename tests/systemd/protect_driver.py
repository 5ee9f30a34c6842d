"""Runs `kage` in a container, with /mnt/disk in place of a mirror, and optionally with a fault.

The first argument is "", or FAULT:TEXT. The fault, "fail" or "kill", occurs before the first program, host
request or configuration change whose description contains TEXT. A second fault after "|" applies when systemd
repeats the killed command. Set WITH_NEWER_AGENT if a command before 0.6.0 talks to this source tree's agent.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

from agent.api.client import AgentClient
from agent.cli.main import main

# The interpreter of an installed package does not find the tests. Its own product code keeps precedence.
sys.path.append(str(Path(__file__).parents[2]))
from tests.released.moved_modules import import_moved

cluster = import_moved("agent.protect.cluster")
storage = import_moved("agent.protect.data.storage")
tables = import_moved("agent.protect.tables")
RejectedError = cluster.RejectedError


def render(self: storage.Storage) -> str:
    name = self.name
    # A test with several mirrors creates the directories of each.
    suffix = f"-{name}" if Path(f"/mnt/disk/mirror-{name}").exists() else ""
    mirror = {
        "kit": "filesystem",
        "device": f"/mnt/disk/mirror{suffix}",
        "mount_point": f"/srv/mirror{suffix}",
        "options": "bind",
    }
    filesystem = mirror | {"mount_point": Path("/mnt", name), "depends_on": [f"{name}-mirror"]}
    keys = getattr(self._cluster, "new_hierarchy_keys", {})  # Only 0.6.0 and 0.7.0 have them.
    return (
        tables.hierarchy_table(name, self._cluster.nodes, **keys)
        + tables.resource_table(name, f"{name}-mirror", "", mirror | {"device": f"/mnt/disk/unused{suffix}"})
        + tables.resource_table(name, self.filesystem_tag, "", filesystem)
    )


def with_fault(
    function: Callable[..., Any], error: type[Exception], pending: list[str]
) -> Callable[..., Any]:
    def call(*arguments: object) -> Any:
        if pending and pending[1] in " ".join(map(str, arguments)):
            if pending[0] == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            pending.clear()
            raise error("injected fault")
        return function(*arguments)

    return call


def allow_outdated_mirror(request: Callable[..., Any]) -> Callable[..., Any]:
    """Send the override that an agent assumes for an older peer, but not for an older command."""

    def call(client: AgentClient, method: str, path: str, *arguments: Any, **options: Any) -> Any:
        query = "?allow=use-outdated-mirror" if path == "/v1/config/apply" else ""
        return request(client, method, path + query, *arguments, **options)

    return call


if __name__ == "__main__":
    own_fault, _, repetition_fault = sys.argv.pop(1).partition("|")
    fault = list(filter(None, own_fault.split(":", 1)))
    patch.multiple(
        storage.Storage,
        create=True,
        _render=render,
        _create=lambda self: self._cluster.add(self.tables),
        _is_created=lambda _self: True,
        _require_same_disks=lambda *_: None,
        require_usable_disk=lambda *_: None,
        notes=lambda _self: [],
    ).start()
    patch.object(storage, "plan_host", lambda _name: [], create=True).start()  # Earlier releases have it.
    base = getattr(cluster, "BaseCluster", cluster.Cluster)  # Releases up to 0.7.0 have only one class.
    patch.object(base, "add", with_fault(base.add, RejectedError, fault)).start()
    patch.object(base, "change", with_fault(base.change, RejectedError, fault)).start()
    if hasattr(base, "change_host"):  # The driver also runs the code of 0.3.0.
        messages = import_moved("agent.api.requests.hosts")
        system = import_moved("agent.guided.hosts.system")
        Inventory = import_moved("agent.protect.unprotect.inventory").Inventory
        programs = import_moved("agent.system.processes.programs")

        patch.object(
            Inventory, "_is_on_mirror", lambda _, tag: tag.endswith(("-mirror", "-filesystem"))
        ).start()
        home = programs if hasattr(programs, "kage_command") else system  # Releases differ in this.
        patch.object(home, "kage_command", lambda: [sys.executable, __file__, repetition_fault]).start()
        patch.object(system, "run", with_fault(system.run, messages.HostError, fault)).start()
        patch.object(base, "change_host", with_fault(base.change_host, RejectedError, fault)).start()
    if "WITH_NEWER_AGENT" in os.environ:
        patch.object(AgentClient, "_exchange", allow_outdated_mirror(AgentClient._exchange)).start()
    sys.exit(main())
