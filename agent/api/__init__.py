"""The agent's HTTP API on a Unix socket, with the report types that the CLI and the web console display."""
