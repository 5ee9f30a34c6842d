"""Subcommands that act on running services."""
