"""Tests unmodified Debian applications, and whether `kage ready` names the damage to their standbys."""
