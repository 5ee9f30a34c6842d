variable "region" {
  description = "The AWS region of the VPC."
  type        = string
}

variable "vpc_id" {
  description = "The ID of the VPC."
  type        = string
}

variable "subnet_ids" {
  description = "Two subnet IDs for each node, both in the same availability zone, such as { \"db-01\" = [\"subnet-…\", \"subnet-…\"], \"db-02\" = […] }."
  type        = map(list(string))
}

variable "route_table_ids" {
  description = "The IDs of the client subnets' route tables, keyed by names of your choice, such as { \"app-a\" = \"rtb-…\" }."
  type        = map(string)
}

variable "virtual_ip" {
  description = "The address that clients connect to, in CIDR notation. It must be outside the VPC's CIDR ranges."
  type        = string
  default     = "10.1.0.20/32"
}

variable "client_ranges" {
  description = "The CIDR ranges of the clients, such as [\"10.0.0.0/16\"]."
  type        = list(string)
}

variable "package" {
  description = "The agent's package: its source (https://… or s3://BUCKET/KEY) and its SHA-256."
  type        = object({ source = string, sha256 = string })
}

variable "preset" {
  description = "The failure detection time, after which a node without heartbeats is declared lost: fast (0.3 s), balanced (2 s) or conservative (10 s). Use conservative in production. If null, a new cluster uses conservative, and an existing cluster keeps the default with which it was created."
  type        = string
  default     = null
}

variable "data_volume_gib" {
  description = "The size of each node's data volume in GiB."
  type        = number
  default     = 20
}

variable "data_volume_iops" {
  description = "The provisioned IOPS of each node's data volume (gp3), at most 500 per GiB. If null, a new volume gets 3000, and an existing volume is not changed."
  type        = number
  default     = null

  validation {
    condition     = var.data_volume_iops == null || try(var.data_volume_iops >= 3000 && var.data_volume_iops <= 80000 && floor(var.data_volume_iops) == var.data_volume_iops, false)
    error_message = "data_volume_iops must be null, or an integer from 3000 to 80000."
  }
}

variable "data_volume_throughput" {
  description = "The provisioned throughput of each node's data volume in MiB/s, at most a quarter of its IOPS. If null, a new volume gets 125, and an existing volume is not changed."
  type        = number
  default     = null

  validation {
    condition     = var.data_volume_throughput == null || try(var.data_volume_throughput >= 125 && var.data_volume_throughput <= 2000 && floor(var.data_volume_throughput) == var.data_volume_throughput, false)
    error_message = "data_volume_throughput must be null, or an integer from 125 to 2000 (MiB/s)."
  }
}

variable "database" {
  description = "Whether the cluster protects a database in /mnt/data/postgresql. Set it to true after you have created the database."
  type        = bool
  default     = false
}
