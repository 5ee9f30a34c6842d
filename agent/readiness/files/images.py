"""Compares the container images that a hierarchy's systemd units name, as in `podman run IMAGE`."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

from agent.api.requests.files import Image
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.sdk.output import read_output

Engine = Literal["docker", "podman"]
_ENGINES: tuple[Engine, ...] = ("docker", "podman")


async def find_images(run: Run, commands: Iterable[str]) -> tuple[list[Image], list[str]]:
    """Return the images that the `run` commands of container engines name, and notes about errors."""
    found, notes = list[Image](), list[str]()
    lines = [set(re.findall(r"[\w./:@-]+", command)) for command in commands]
    for engine in _ENGINES:
        runs = [line for line in lines if "run" in line and any(Path(word).name == engine for word in line)]
        names = tuple(f"/{word}{tag}" for line in runs for word in line for tag in ("", ":latest"))
        try:
            images = await _list_images(run, engine) if names else []
        except (CommandFailed, OSError) as error:
            notes.append(f"cannot list the images of {engine} on the owner: {error}")
        else:
            found += [image for image in images if f"/{image.name}".endswith(names)]
    return found, notes


async def describe_differences(run: Run, theirs: Sequence[Image]) -> list[str]:
    """Return a note for each of the owner's images that this standby lacks, or has with another ID."""
    notes = list[str]()
    for engine in sorted({image.engine for image in theirs}):
        try:
            ids = {image.name: image.id for image in await _list_images(run, engine)}
        except (CommandFailed, OSError) as error:
            notes.append(f"cannot list the images of {engine} on this standby: {error}")
            continue
        notes += [
            f"the image {image.name} {'differs' if image.name in ids else 'is missing'} on this standby"
            for image in theirs
            if image.engine == engine and ids.get(image.name) != image.id
        ]
    return notes


async def _list_images(run: Run, engine: Engine) -> list[Image]:
    output = await read_output(
        run, engine, "images", "--no-trunc", "--format", "{{.Repository}}:{{.Tag}} {{.ID}}"
    )
    return [Image(engine, *row) for row in re.findall(r"^(\S+) (\S+)$", output, re.MULTILINE)]
