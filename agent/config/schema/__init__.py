"""Declarations of the tables of `cluster.toml`."""
