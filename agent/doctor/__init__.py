"""Read-only diagnostics for `kage doctor`, which check the host and AWS account against the configuration.

Start at `checks`. `collect` reads the account, and `host` this host.
"""
