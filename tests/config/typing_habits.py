"""Rewrites a value as a user may paste it, or type it with a Japanese input method."""

from random import Random

_PADDING = (" ", "  ", "\t", "\r\n", "\u00a0", "\u3000", "\u200b", "\ufeff")


def pad(random: Random, text: str) -> str:
    """Surround the text with white space or invisible characters."""
    return random.choice(("", *_PADDING)) + text + random.choice(_PADDING)


def retype(random: Random, text: str) -> str:
    """Pad the text, and replace about half of its characters with their full-width forms."""
    characters = (chr(ord(char) + 0xFEE0) if char > " " and random.random() < 0.5 else char for char in text)
    return pad(random, "".join(characters))
