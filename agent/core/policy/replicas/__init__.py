"""Decides which replicas of a mirror may be used. Start at `in_sync_set`."""
