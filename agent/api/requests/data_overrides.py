"""The overrides with which an operator lets a configuration change separate a service from its data.

Each is the name of an option of `kage config`, and a value of the API's query parameter `allow`.
"""

DETACH_DATA = "detach-data"
USE_OUTDATED_MIRROR = "use-outdated-mirror"
DATA_OVERRIDES = (DETACH_DATA, USE_OUTDATED_MIRROR)
