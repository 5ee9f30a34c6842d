"""Measures the free space of the filesystems, and warns before it runs out.

Start at `monitor`. `agent.system.files.free_space` has every limit, including that of the readiness check.
"""
