"""The source's control of each target: connection, health, resync and the in-sync set."""
