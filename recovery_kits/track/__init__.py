"""The `track` recovery kit, which runs a hierarchy where a check passes. See README.md in this directory."""

from recovery_kits.track.kit import TrackKit, TrackParameters

__all__ = ["TrackKit", "TrackParameters"]
