"""Read-only diagnostics for `kage doctor`, which check the host and AWS account against the configuration."""
