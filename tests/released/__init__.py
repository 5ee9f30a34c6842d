"""Backward-compatibility tests against the files, messages and interfaces that each release's own code
recorded.
"""
