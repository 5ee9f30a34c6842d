"""Derives the timeline of a move and the availability of a hierarchy from the event logs."""
