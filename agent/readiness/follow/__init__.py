"""Copies proved changes of an application's settings from the owner to the standbys (`follow = true`).

Start at `standby`. `plan` chooses the files without I/O, and `staging` installs them as a set, which the
executor awaits before a start.
"""
