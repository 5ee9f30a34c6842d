"""A TOML reader that fills dataclasses and reports errors with line numbers, and a TOML editor."""
