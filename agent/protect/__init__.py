"""`kage protect`, which adds a systemd service or a database to the running cluster, and its inverse.

Start at `command`, and then read `procedure`, which plans the steps and rolls a failed run back.
"""
