"""Control of a mirror's Linux md RAID 1 array, and parsers for the md metadata on each leg (member disk)."""
