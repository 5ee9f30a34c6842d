"""The agent's HTTP server, which implements the contract of `agent.api` on a Unix socket.

Start at `table`, which lists the routes. A handler in `routes` reads reports from `views`, and submits
commands through `backend`.
"""
