"""Reads TOML into dataclasses with line numbers for errors, and edits it."""
