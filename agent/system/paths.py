"""The default paths of the configuration, the key, the state and the agent's socket."""

from pathlib import Path

CONFIG = "/etc/kagemusha/cluster.toml"
# Compared by identity to detect that the user did not specify a key file.
KEY_FILE = Path("/etc/kagemusha/cluster.key")
STATE_DIR, RUNTIME_DIR = "/var/lib/kagemusha", "/run/kagemusha"
SOCKET = f"{RUNTIME_DIR}/agent.sock"
