"""Subprocesses of recovery kits, with their output and control groups."""
