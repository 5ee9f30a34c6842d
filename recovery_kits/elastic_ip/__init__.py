"""The `elastic-ip` recovery kit, which moves an Elastic IP to the active node.

See README.md in this package.
"""

from recovery_kits.elastic_ip.kit import ElasticIpKit, ElasticIpParameters

__all__ = ["ElasticIpKit", "ElasticIpParameters"]
