"""Sends the configuration and the cluster key to a new host. Start at `invite`, and then read `join`."""
