"""Configuration changes at run time: reload, cluster-wide apply, rolling restart and drift detection.

Start at `apply`, which coordinates a change, and then read `reload`, which activates it on one node.
"""
