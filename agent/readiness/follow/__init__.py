"""Copies proved changes of an application's settings from the owner to the standbys (`follow = true`)."""
