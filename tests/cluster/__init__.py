"""End-to-end tests of the cluster's guarantees, with real agents in network namespaces."""
