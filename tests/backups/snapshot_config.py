"""The configuration for the tests of mirror snapshots."""

from tests.support.small_cluster import cluster_tables

LINK = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_"
CONFIG = (
    cluster_tables(name="garoon")
    + """
[aws]
region = "{region}"
[hierarchy.groupware]
nodes = ["db-01", "db-02"]
[hierarchy.groupware.resource.mirror-dir1]
kit = "mirror"
node.db-01.disk = "{first}"
node.db-02.disk = "{second}"
"""
)
