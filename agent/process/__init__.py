"""Runs the subprocesses of recovery kits, and manages their output and control groups.

Start at `runner`.
"""
