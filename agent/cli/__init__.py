"""The `kage` command-line tool, a client of the agent's HTTP API."""
