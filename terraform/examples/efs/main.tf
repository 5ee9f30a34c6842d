# A web server on two nodes in an existing VPC. Its data is in EFS, so the cluster has no mirror and no data volumes.

provider "aws" {
  region = var.region
}

module "cluster" {
  source = "../../modules/cluster"

  name            = "site"
  vpc_id          = var.vpc_id
  nodes           = { for name, subnet_ids in var.subnet_ids : name => { subnet_ids = subnet_ids } }
  route_table_ids = var.route_table_ids
  virtual_ip      = var.virtual_ip
  device          = var.device
  client_ranges   = var.client_ranges
  client_ports    = [8080]
  package         = var.package
  preset          = "conservative"
  notices         = ["incident", "announced", "backup-missing", "duty-broke"]

  data                  = null
  security_group_ids    = [aws_security_group.efs_clients.id]
  distribution_packages = ["nfs-common", "nginx"]
  disabled_units        = ["nginx.service"]
  folders               = ["/mnt/site"]
  files                 = { "/etc/nginx/conf.d/site.conf" = "server { listen 8080; root /mnt/site; }\n" }

  hierarchy = "site"
  top       = "web"
  # Each node mounts the mount target in its own zone by address, so a takeover needs neither DNS nor the other zone.
  resources = <<-EOT
    [hierarchy.site.resource.web]
    kit = "systemd"
    depends_on = ["fs-efs"]
    unit = "nginx.service"

    [hierarchy.site.resource.fs-efs]
    kit = "filesystem"
    mount_point = "/mnt/site"
    type = "nfs4"
    options = "nfsvers=4.1,rsize=1048576,wsize=1048576,hard,timeo=600,retrans=2,noresvport"
    ${join("\n", [for name, target in aws_efs_mount_target.node : "node.${name}.device = \"${target.ip_address}:/\""])}
  EOT
}
