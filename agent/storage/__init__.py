"""The agent's durable files: the state database, the journal and the notice log."""
