"""Predicts what a configuration change does to running resources, clients and data. Start at `impact`."""
