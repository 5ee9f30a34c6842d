"""Instantiates recovery kits and runs their actions and background tasks."""
