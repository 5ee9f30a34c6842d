"""Planned work: maintenance, and agents or hosts that stop or leave. Start at `maintenance` or `shutdown`."""
