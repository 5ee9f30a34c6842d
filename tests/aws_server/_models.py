"""Make botocore load its service models with the agent's faster loader, which cuts moto's startup CPU time by
a quarter.

The package must import this module first, because moto creates its first botocore session at import time.
"""

from botocore.loaders import Loader

from agent.aws.setup import ModelFileLoader

Loader.FILE_LOADER_CLASS = ModelFileLoader
