variable "region" {
  description = "The VPC's region."
  type        = string
}

variable "vpc_id" {
  description = "The VPC."
  type        = string
}

variable "subnet_ids" {
  description = "Each node's two subnets, both of one zone: { \"db-01\" = [\"subnet-…\", \"subnet-…\"], \"db-02\" = […] }."
  type        = map(list(string))
}

variable "route_table_ids" {
  description = "The route tables of the clients' subnets, each under a name: { \"app-a\" = \"rtb-…\" }."
  type        = map(string)
}

variable "virtual_ip" {
  description = "What clients connect to, as a route: an address outside of the VPC's ranges."
  type        = string
  default     = "10.1.0.20/32"
}

variable "client_ranges" {
  description = "Where clients come from: [\"10.0.0.0/16\"]."
  type        = list(string)
}

variable "package" {
  description = "The agent's package: where the nodes get it, and its SHA-256."
  type        = object({ source = string, sha256 = string })
}

variable "data_volume_gib" {
  description = "The size of each node's data volume."
  type        = number
  default     = 20
}

variable "data_volume_iops" {
  description = "The provisioned IOPS of each node's data volume (gp3), at most 500 per GiB. null: 3000 for a new volume, and no change to an existing one."
  type        = number
  default     = null

  validation {
    condition     = var.data_volume_iops == null || try(var.data_volume_iops >= 3000 && var.data_volume_iops <= 80000 && floor(var.data_volume_iops) == var.data_volume_iops, false)
    error_message = "data_volume_iops is null, or a whole number from 3000 to 80000."
  }
}

variable "data_volume_throughput" {
  description = "The provisioned throughput of each node's data volume in MiB/s, at most a quarter of its IOPS. null: 125 for a new volume, and no change to an existing one."
  type        = number
  default     = null

  validation {
    condition     = var.data_volume_throughput == null || try(var.data_volume_throughput >= 125 && var.data_volume_throughput <= 2000 && floor(var.data_volume_throughput) == var.data_volume_throughput, false)
    error_message = "data_volume_throughput is null, or a whole number of MiB/s from 125 to 2000."
  }
}

variable "database" {
  description = "Whether there is a database in /mnt/data/postgresql: the cluster protects it from then on."
  type        = bool
  default     = false
}
