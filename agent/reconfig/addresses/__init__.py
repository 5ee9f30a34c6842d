"""Keeps a configuration change from adding a virtual IP address that is taken. Start with `taken`."""
