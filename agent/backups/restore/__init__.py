"""`kage mirror restore`, which restores, mounts or tests a backup of the mirrors of a hierarchy."""
