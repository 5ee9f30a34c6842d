"""Builders of the API's reports from the live state of the agent.

Start at `facade`, which assembles the status report.
"""
