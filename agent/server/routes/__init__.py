"""The routes of the agent's HTTP API and their request handlers."""
