"""Shared code of the `ebs` and `eni` kits, which attach a volume or network interface to the active node."""
