"""Starts, inspects and tunes processes. The event loop starts one only through `spawner`."""
