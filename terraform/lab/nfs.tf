# The NFS export of the mirrored filesystem, and the units with which the app instances mount it.

locals {
  # A lab that an earlier version created lacks this tag, and its instances lack the NFS packages.
  nfs   = coalesce(var.nfs, try(aws_security_group.load_balancer.tags["kagemusha:nfs"], "false") == "true")
  share = "/mnt/DIR1/share"

  nfs_resource = <<-EOT
    [hierarchy.${local.hierarchy}.resource.nfs-dir1]
    kit = "nfs"
    depends_on = ["cyss_cbgrn", "fs-dir1"]
    exports = ["${local.share} ${join(" ", formatlist("%s(rw)", local.app_ranges))}"]
    state = "/mnt/DIR1/nfs-state"
  EOT

  # The share is mounted at its first use, because it does not exist until the operator has created the mirror.
  nfs_units = {
    "mnt-share.mount"     = <<-EOT
      [Unit]
      StartLimitIntervalSec=0
      [Mount]
      What=${cidrhost(var.virtual_ip, 0)}:${local.share}
      Where=/mnt/share
      Type=nfs4
      Options=hard
    EOT
    "mnt-share.automount" = <<-EOT
      [Automount]
      Where=/mnt/share
      [Install]
      WantedBy=remote-fs.target
    EOT
  }
  nfs_commands = [
    ["apt-get", "update", "--quiet"],
    ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "--yes", "--no-install-recommends", "-oDPkg::Lock::Timeout=600", "nfs-common"],
    ["systemctl", "enable", "--now", "mnt-share.automount"],
  ]
}
