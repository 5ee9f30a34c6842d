"""The files in the directory of a `kage demo` node, which other subcommands also recognize."""

from pathlib import Path

POWER_SWITCH = "power"  # A FIFO that accepts the commands on, off and reboot.
LOG_FILE = "agent.log"


def node_variables(directory: Path) -> dict[str, str]:
    """Return the environment variables that direct `kage` to the node that has this directory."""
    return {
        "KAGE_SOCKET": str(directory / "run/agent.sock"),
        "KAGE_CONFIG": str(directory / "cluster.toml"),
        "KAGE_STATE_DIR": str(directory / "state"),
    }
