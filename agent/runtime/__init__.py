"""The agent's runtime, which feeds events to the pure core and executes the effects that it returns."""
