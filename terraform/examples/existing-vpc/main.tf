# PostgreSQL on two nodes in an existing VPC, with mirrored data and a virtual IP for clients.

provider "aws" {
  region = var.region
}

module "cluster" {
  source = "../../modules/cluster"

  name            = "shop"
  vpc_id          = var.vpc_id
  nodes           = { for name, subnet_ids in var.subnet_ids : name => { subnet_ids = subnet_ids } }
  route_table_ids = var.route_table_ids
  virtual_ip      = var.virtual_ip
  client_ranges   = var.client_ranges
  client_ports    = [5432]
  package         = var.package
  preset          = var.preset
  notices         = ["incident", "announced", "backup-missing", "duty-broke"]

  data_volume_gib        = var.data_volume_gib
  data_volume_iops       = var.data_volume_iops
  data_volume_throughput = var.data_volume_throughput

  hierarchy = "shop"
  data      = { name = "data", mount_point = "/mnt/data" }
  top       = var.database ? "db" : null
  resources = var.database ? local.database : ""
}

locals {
  database = <<-EOT
    [hierarchy.shop.resource.db]
    kit = "postgresql"
    depends_on = ["fs-data"]
    data = "/mnt/data/postgresql"
  EOT
}
