"""Reads what systemd reports and is configured with, and notifies it. Start at `unit_properties`."""
