"""Decides which node starts a hierarchy that has no live owner. Start at `takeover`."""
