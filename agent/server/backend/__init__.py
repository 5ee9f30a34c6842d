"""The components through which the routes reach the core, the kits and the peers. Start at `backend`."""
