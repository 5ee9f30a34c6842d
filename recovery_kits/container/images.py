"""Identifies container images by their ID, because one tag can denote a different image on each node.

Functions may raise CommandFailed or OSError.
"""

from recovery_kits.contract import Run
from recovery_kits.sdk.output import read_output


async def running_image(run: Run, engine: str, container: str, image: str) -> dict[str, str]:
    """Return the identity of the image from which an existing container was created."""
    return _identity(
        image, await read_output(run, engine, "container", "inspect", "--format", "{{.Image}}", container)
    )


async def stored_image(run: Run, engine: str, image: str) -> dict[str, str]:
    """Return the identity of the image from which this node would create a container."""
    return _identity(image, await read_output(run, engine, "image", "inspect", "--format", "{{.Id}}", image))


def _identity(image: str, output: str) -> dict[str, str]:
    # Docker prefixes the ID with the name of its hash function, and Podman does not.
    return {"the image": image, f"the ID of the image {image}": output.strip().removeprefix("sha256:")}
