"""The contract of the agent's HTTP API: its reports, requests, errors and typed client.

Start at `client`, which has a method for each route that `kage` calls. `agent.server` implements the API. A
new field of a report is declared in `reports`, and filled in `agent.server.views`.
"""
