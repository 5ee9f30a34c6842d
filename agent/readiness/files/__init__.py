"""Shows how the configuration files of a standby differ from those of the owner, and copies them."""
