"""The targets and guards of a move from a live owner, and the way back if it fails.

Start at `move_rules`. The core, `kage plan` and the status all use its table, and the CLI takes the order of
the targets from the status.
"""
