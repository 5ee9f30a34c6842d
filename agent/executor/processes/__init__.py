"""Watches the exits and the resource use of the applications' processes. Start at `exit_monitor`."""
