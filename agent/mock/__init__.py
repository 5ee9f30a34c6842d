"""The mock of AWS and of its hosts, in which `kage demo FILE` runs a cluster. Read `aws/account.py` first.

The agent's process never imports this package. The harnesses under `tests` build on it.
"""
