"""Instantiates recovery kits and runs their actions and background tasks.

Start at `executor`, and then read `actions`.
"""
