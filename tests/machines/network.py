"""The network of the simulated VPC, which the tests share with `kage demo`."""

from agent.mock.aws.account import METADATA_ADDRESS
from agent.mock.hosts.network import Device, Fault, Network

__all__ = ["METADATA_ADDRESS", "Device", "Fault", "Network"]
