"""Finds on a standby what would make a start fail, or serve clients with other code or accounts.

Start at `standby`. `used_standby` also checks the files that `kage protect` has seen the application use.
"""
