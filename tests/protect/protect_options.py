"""Builds the options of `kage protect` as its handler does."""

from agent.cli.common.arguments import read_options
from agent.cli.parser import parse_arguments
from agent.protect.options import ProtectOptions


def parse_protect(*words: str) -> ProtectOptions:
    """Return the options of the command `kage protect` with these arguments."""
    return read_options(ProtectOptions, parse_arguments(["protect", *words]))
