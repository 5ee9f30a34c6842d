"""Finds the mounts of a container whose contents would stay behind."""

import re
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.decoding import decode_json
from agent.readiness.essentials.observations import is_transient
from agent.readiness.left_behind.state import Place
from recovery_kits.container.engine import inspect_container
from recovery_kits.contract import Run
from recovery_kits.sdk.output import read_output

# Both engines give such a name to a volume that they create unasked.
_ANONYMOUS = re.compile(r"[0-9a-f]{64}")


class Mount(msgspec.Struct, frozen=True, rename="pascal"):
    """A mount of a container, as Podman and Docker report it."""

    type: str = ""
    name: str = ""
    source: str = ""
    destination: str = ""
    is_writable: bool = msgspec.field(name="RW", default=True)


class Volumes(NamedTuple):
    """The writable mounts of a container, except those for caches, logs and temporary files."""

    anonymous: list[str]  # The paths in the container at which each new container gets an empty volume.
    places: list[Place]  # The directories of the host that the other mounts show.


async def find_volumes(run: Run, engine: str, name: str) -> Volumes:
    """Return the mounts of a container, or none if it does not exist. May raise one of `QUERY_ERRORS`."""
    volumes = Volumes([], [])
    if await inspect_container(run, engine, name) is None:
        return volumes
    output = await read_output(run, engine, "container", "inspect", "--format", "{{json .Mounts}}", name)
    for mount in decode_json(output, type=list[Mount] | None) or ():
        if mount.type not in {"volume", "bind"} or not mount.is_writable:
            continue
        if is_transient(f"{mount.destination}/"):
            continue
        if _ANONYMOUS.fullmatch(mount.name):
            volumes.anonymous.append(mount.destination)
        else:
            volumes.places.append(Place(Path(mount.source)))
    return volumes
