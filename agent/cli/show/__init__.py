"""Subcommands that report on the cluster and change nothing."""
