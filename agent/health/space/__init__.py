"""Measures the free space of the filesystems, and warns before it runs out."""
