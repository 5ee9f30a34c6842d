"""Decides where each hierarchy runs: takeover, placement, switchback, maintenance and replicas."""
