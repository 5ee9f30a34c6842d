"""Operating-system helpers for files, processes, clocks, logging and systemd. They contain no cluster
logic.
"""
