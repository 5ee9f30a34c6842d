"""The spelling of `kage quorum force`, kept apart from its rules so that `kage status` need not load them."""

from collections.abc import Collection


def command_for(nodes: Collection[str]) -> str:
    """Return the command that forces quorum without `nodes`."""
    return f"kage quorum force --nodes-are-off {','.join(nodes)}" if nodes else "kage quorum force"
