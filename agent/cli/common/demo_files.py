"""The files in the directory of a `kage demo` node, which other subcommands also recognize."""

POWER_SWITCH = "power"  # A FIFO that accepts the commands on, off and reboot.
LOG_FILE = "agent.log"
