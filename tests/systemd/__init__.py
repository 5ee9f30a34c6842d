"""Tests of the units in systemd/ under a real systemd, which runs as PID 1 in Linux namespaces."""
