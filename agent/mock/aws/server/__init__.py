"""The process that serves a mock account. Read `served_account.py` first.

Plain moto is not sufficient. Its conditional writes are not atomic, so two nodes can win the same vote. It
treats every EC2 resource as "*" when IAM is enforced, and its metadata service cannot be configured.
"""

from botocore.loaders import Loader

from agent.aws.setup import ModelFileLoader

# The agent's faster loader cuts moto's startup CPU time by a quarter. It must be set before moto is imported,
# because moto creates its first botocore session at import time.
Loader.FILE_LOADER_CLASS = ModelFileLoader  # type: ignore[attr-defined,unused-ignore]
