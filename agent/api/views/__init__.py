"""Builds reports from the live state of the agent."""
