"""Formats sizes for messages."""


def format_bytes(count: float) -> str:
    """Format a byte count in binary units with about three digits, such as "812 B" or "5.7 GiB"."""
    size, unit = float(count), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1_000:
            break
        size, unit = size / 1_024, larger
    return f"{size:.0f} {unit}" if unit == "B" or size >= 100 else f"{size:.1f} {unit}"
