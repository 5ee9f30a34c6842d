"""Finds on a standby what would make a start fail, or serve clients with other code or accounts."""
