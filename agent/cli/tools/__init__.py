"""Subcommands that need no running cluster."""
