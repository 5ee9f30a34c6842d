"""Finds the cron jobs and timers that would use a hierarchy's data on a standby, where it is not mounted.

Start at `finder`. `schedules` lists the host's jobs, `trace` follows one job through its scripts, and `shell`
determines which commands a guard protects.
"""
