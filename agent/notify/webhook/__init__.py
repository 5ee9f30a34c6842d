"""The webhook destination. Start at `destination`, which sends the bodies that `formats` builds."""
