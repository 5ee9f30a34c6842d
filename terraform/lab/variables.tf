variable "name" {
  description = "The cluster's name, and what the names of everything here begin with."
  type        = string
  default     = "garoon"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,19}$", var.name))
    error_message = "name has 1 to 20 small letters, digits and -, and begins with a letter."
  }
}

variable "region" {
  description = "The region."
  type        = string
  default     = "ap-northeast-1"

  validation {
    condition     = can(regex("^[a-z]{2,4}(-[a-z]+)+-[0-9]{1,2}$", var.region))
    error_message = "region is such as ap-northeast-1."
  }
}

variable "zone_letters" {
  description = "The two availability zones, by their last letters: that of db-01 and that of db-02. null: a and c, or the first two where the region lacks one of them."
  type        = list(string)
  default     = null

  validation {
    condition     = var.zone_letters == null || try(length(distinct(var.zone_letters)) == 2 && length(var.zone_letters) == 2 && alltrue([for each in var.zone_letters : can(regex("^[a-z]$", each))]), false)
    error_message = "zone_letters are two different letters, such as [\"a\", \"c\"]."
  }
}

variable "vpc_range" {
  description = "The VPC's IPv4 range, of /16 to /20. Labs that reach each other need different ones."
  type        = string
  default     = "10.0.0.0/16"

  validation {
    condition     = try(cidrsubnet(var.vpc_range, 8, 15) != "" && tonumber(split("/", var.vpc_range)[1]) <= 20, false)
    error_message = "vpc_range is a network of /16 to /20 such as 10.0.0.0/16."
  }
}

variable "virtual_ip" {
  description = "The virtual IP as a route, outside of vpc_range."
  type        = string
  default     = "10.1.0.10/32"
}

variable "package" {
  description = "The agent's Debian package, as `make packages` builds it: where the nodes get it, https://….deb or s3://BUCKET/….deb, and its SHA-256."
  type = object({
    source = string
    sha256 = string
  })
}

variable "ssm_agent" {
  description = "The Debian package of AWS's SSM agent, which runs as root and offers the shells: where it is, https://….deb, and its SHA-256, which is checked before it is installed. null: one of AWS's, whose signature is checked."
  type = object({
    source = string
    sha256 = string
  })
  default = null

  validation {
    condition     = var.ssm_agent == null || (can(regex("^https://[^\\s']+\\.deb$", var.ssm_agent.source)) && can(regex("^[0-9a-f]{64}$", var.ssm_agent.sha256)))
    error_message = "ssm_agent is null, or has a source, https://….deb, and its sha256, 64 small hexadecimal digits."
  }
}

variable "image_id" {
  description = "The AMI of all instances, Debian 12 for the architecture of node_type; null: Debian's newest."
  type        = string
  default     = null

  validation {
    condition     = var.image_id == null || can(regex("^ami-[0-9a-f]+$", var.image_id))
    error_message = "image_id is an AMI's id, ami-…, or null."
  }
}

variable "node_type" {
  description = "The instance type that nodes are made with, a Nitro one. A new one changes no node that there is: use node_settings."
  type        = string
  default     = "t3.medium"

  validation {
    condition     = can(regex("^[a-z0-9-]+\\.[a-z0-9-]+$", var.node_type))
    error_message = "node_type is such as t3.medium."
  }
}

variable "node_settings" {
  description = "Settings of one node alone, as `nodes` of the module cluster has them: { \"db-02\" = { instance_type = \"t3.large\" } } restarts db-02."
  type = map(object({
    instance_type   = optional(string)
    image_id        = optional(string)
    package         = optional(object({ source = string, sha256 = string }))
    device          = optional(string)
    data_volume_gib = optional(number)
    kms_key_id      = optional(string)
  }))
  default = {}

  validation {
    condition     = length(setsubtract(keys(var.node_settings), ["db-01", "db-02"])) == 0
    error_message = "node_settings is of db-01 and db-02."
  }
}

variable "device" {
  description = "What the nodes call their first network interface: ens5 on Nitro types up to the sixth generation. node_settings has that of a node that differs."
  type        = string
  default     = "ens5"

  validation {
    condition     = can(regex("^[a-z][a-z0-9]{0,14}$", var.device))
    error_message = "device is a network device such as ens5."
  }
}

variable "preset" {
  description = "How long silence means death: fast (0.3 s), balanced (2 s) or conservative (10 s)."
  type        = string
  default     = "balanced"

  validation {
    condition     = contains(["fast", "balanced", "conservative"], var.preset)
    error_message = "preset is fast, balanced or conservative."
  }
}

variable "data_volume_gib" {
  description = "The size of each node's volume with its copy of the data."
  type        = number
  default     = 20

  validation {
    condition     = var.data_volume_gib >= 1 && var.data_volume_gib <= 16384 && floor(var.data_volume_gib) == var.data_volume_gib
    error_message = "data_volume_gib is a whole number from 1 to 16384."
  }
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

variable "final_snapshot" {
  description = "Keep a snapshot of each copy of the data when the lab is destroyed."
  type        = bool
  default     = false
}

variable "on_premises_ranges" {
  description = "Networks outside of AWS whose clients come by a transit gateway, as over Direct Connect. Empty: none is made."
  type        = list(string)
  default     = []
}

variable "emails" {
  description = "Who gets notices and alarms by mail."
  type        = set(string)
  default     = []
}

variable "private_zone" {
  description = "The private DNS zone: db.ZONE is the virtual IP, groupware.ZONE the load balancer."
  type        = string
  default     = "groupware.internal"

  validation {
    condition     = can(regex("^([a-z0-9]([a-z0-9-]*[a-z0-9])?\\.)+[a-z]{2,}$", var.private_zone))
    error_message = "private_zone is a DNS name in small letters, such as groupware.internal."
  }
}

variable "endpoint" {
  description = "Where all of AWS's APIs are, for tests; null: AWS itself."
  type        = string
  default     = null

  validation {
    condition     = var.endpoint == null || can(regex("^http://(127\\.|10\\.|localhost)", var.endpoint))
    error_message = "endpoint is null, or a test server on this machine or a private network."
  }
}
