"""The overrides with which an operator permits a configuration change that the agents would reject.

Each is a value of the API's query parameter `allow`.
"""

DETACH_DATA = "detach-data"
USE_OUTDATED_MIRROR = "use-outdated-mirror"
# These separate a service from its data. Each is also the name of an option of `kage config`.
DATA_OVERRIDES = (DETACH_DATA, USE_OUTDATED_MIRROR)
TAKE_ADDRESS = "take-address"  # Adds a virtual IP address that is in use. The commands' option is `--force`.
OVERRIDES = (*DATA_OVERRIDES, TAKE_ADDRESS)
