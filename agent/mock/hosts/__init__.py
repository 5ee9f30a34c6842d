"""Hosts in Linux namespaces, and the network between them. Start with `machine.py`."""
