"""`kage demo FILE`: the cluster of a configuration file, on isolated hosts. Start with `steps.py`."""
