"""Failover drills, which inject a real fault and undo it. Start at `runner`."""
