"""In-place conversion of an existing filesystem into a mirror's leg, and back."""
