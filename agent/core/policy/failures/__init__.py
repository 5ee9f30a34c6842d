"""The owner's response to a resource that fails, or that cannot be stopped. Start at `failover`."""
