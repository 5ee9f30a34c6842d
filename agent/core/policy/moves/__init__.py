"""The targets and guards of a move from a live owner, and the way back if it fails. Start at `move_rules`."""
