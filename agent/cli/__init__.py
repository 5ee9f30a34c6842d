"""The `kage` command, which parses its arguments, calls the agent or a procedure, and prints the result.

Start at `parser`, which names the handler of each subcommand. Installed units run `main`, and installed
completion scripts run `names`, so neither module may move.
"""
