"""The handlers of the guided subcommands. Each converts its arguments to options, and calls a procedure."""
