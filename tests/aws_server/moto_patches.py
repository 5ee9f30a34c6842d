"""Installation of the moto patches for the services and operations that only the tests use."""

from agent.mock.aws.server import patches
from tests.aws_server import (
    addresses,
    iam,
    instances,
    launch_templates,
    lifecycle,
    preserved_snapshots,
    route53,
    snapshots,
    transit_gateway,
    volumes,
)


def install() -> None:
    """Apply all patches to moto. This function is idempotent."""
    modules = (
        addresses,
        iam,
        instances,
        launch_templates,
        lifecycle,
        preserved_snapshots,
        route53,
        snapshots,
        transit_gateway,
        volumes,
    )
    patches.install(*(module.patches() for module in modules))
