"""AWS helpers that several kits share."""
