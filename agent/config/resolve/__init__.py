"""Validation across the tables of `cluster.toml`, and their conversion to the cluster model."""
