"""Plans how clients reach a protected service, and how its health is checked. Start at `address`."""
