"""Gives the standbys an application's settings, and tests a takeover. Start at `preparation`."""
