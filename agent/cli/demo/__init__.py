"""`kage demo`: a failover between three real agents on the loopback interface, which needs no privileges."""
