"""A chroot on the guest's own ext4 disk, in which the NFS server runs.

The guest's overlay root cannot be exported, but an NFS client traverses the directories above an export,
starting at the root. The chroot bind-mounts every top-level directory except /mnt, and the node's disk at
/mnt/disk. Like a real root filesystem, it is a different filesystem on each node.
"""

from tests.lab.guest import Guest

ROOT = "/mnt/disk/root"
_MAKE = f"""
for each in /*; do
    [ "$each" != /mnt ] || continue
    if [ -L "$each" ]; then cp -P "$each" {ROOT}; continue; fi
    [ -d "$each" ] || continue
    mkdir -p {ROOT}"$each"
    mount --rbind "$each" {ROOT}"$each"
done
mkdir -p {ROOT}/mnt/DIR1 {ROOT}/mnt/disk
mount --bind /mnt/disk {ROOT}/mnt/disk
"""


def make(guest: Guest) -> None:
    """Set up the chroot for the NFS server in the guest. Call this once after each boot."""
    guest.shell(f"mkdir -p {ROOT}; {_MAKE}")
