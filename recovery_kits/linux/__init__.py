"""Linux helpers that several kits share."""
