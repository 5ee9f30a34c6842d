"""`kage protect`, which adds a systemd service or a database to the running cluster, and its inverse.

Start at `command`, and then read `procedure`, which plans the steps and rolls a failed run back.

An option is a field of `options.ProtectOptions`, and a flag of the same name in `agent.cli.parser.protect`.
"""
