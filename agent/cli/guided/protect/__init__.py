"""`kage protect`: add a systemd service or a database to the running cluster."""
