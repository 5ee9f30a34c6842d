"""Finds what the start of a resource needs, and what forbids it. Start at `preflight`."""
