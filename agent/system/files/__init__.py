"""Writes, locks, labels and measures files. Read `user_paths` before you open a path that a user can name."""
