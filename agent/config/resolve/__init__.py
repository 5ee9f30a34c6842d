"""Validation across tables, which turns the declarations into the cluster's model."""
