"""Notes on how standbys look for a second instance of an application that scripts control."""

from contextlib import suppress
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.config.model import Config
from agent.terminal.config_file import AGENT_TIMEOUT_S


def describe_script_probes(config: Config, socket: Path) -> list[str]:
    """Return notes on the `generic` resources that are in neither `probe_include` nor `probe_exclude`."""
    resources = [resource for spec in config.cluster.hierarchies for resource in spec.resources]
    tags = [resource.tag for resource in resources if resource.is_probed_after_boot]
    if not tags:
        return []
    summary = (
        f"standbys run the quick_check of {', '.join(tags)} at most after a boot and after maintenance, and "
        "leave a second instance running: do not start such an application at boot. If its check tests "
        "something remote or starts the application, list the resource in the hierarchy's probe_exclude. "
        "Otherwise, list it in probe_include for periodic probes"
    )
    notes = [summary]
    known = set[str]()
    with suppress(ApiError):
        hierarchies = AgentClient(socket, AGENT_TIMEOUT_S).status().hierarchies
        known = {item.tag for view in hierarchies for item in view.resources if item.has_footprint}
    if unwatched := [tag for tag in tags if tag not in known]:
        notes.append(
            f"{', '.join(unwatched)}: not watched for a second instance after a standby's boot, because no "
            "port or process of the owner's instance is known: check again while the service runs. If this "
            "note remains, add a health-check on the application's local port, or enable periodic probes"
        )
    return notes
