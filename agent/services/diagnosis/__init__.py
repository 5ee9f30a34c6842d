"""Finds out why a resource of this node fails, and shares the result with the other voters."""
