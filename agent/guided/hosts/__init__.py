"""The changes that the guided commands make to a host, locally or through its agent."""
