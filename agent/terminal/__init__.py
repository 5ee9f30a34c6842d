"""The output, the exit codes and the waiting of `kage`, for the subcommands and the procedures alike.

The agent's process never imports this package. Start at `output`, or at `screen` for tables.
"""
