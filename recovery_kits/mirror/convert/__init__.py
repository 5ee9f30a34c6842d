"""In-place conversion of a disk with an existing filesystem into a leg of a mirror, and the reverse."""
