"""Tests that keys which earlier releases cannot read are recognized in a file."""

from agent.config.additions import find_additions


def test_new_keys_of_hierarchy_and_kit_are_found_with_their_paths():
    resources = {"disk": {"kit": "mirror", "comm_path": "eni-1"}, "app": {"kit": "other", "comm_path": "x"}}
    document = {"hierarchy": {"shop": {"probe_exclude": ["app"], "resource": resources}}}
    assert find_additions(document) == {
        "hierarchy.shop.probe_exclude": 3,
        "hierarchy.shop.resource.disk.comm_path": 3,
    }


def test_new_keys_are_found_in_cluster_table_and_in_override_of_pool_resource():
    resources = {"lb": {"kit": "haproxy", "node": {"a": {"http2": True}}}}
    document = {"cluster": {"forced": [], "port": 1}, "pool": {"web": {"resource": resources}}}
    assert find_additions(document) == {"cluster.forced": 3, "pool.web.resource.lb.node.a.http2": 3}
