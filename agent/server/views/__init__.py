"""Builders of the API's reports from the live state of the agent."""
