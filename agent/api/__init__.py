"""The contract of the agent's HTTP API: its reports, requests, errors and typed client.

`agent.server` implements the API. Start at `client`, which has one method for each route.
"""
