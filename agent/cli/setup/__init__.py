"""Subcommands that check or change the configuration and the set of nodes."""
