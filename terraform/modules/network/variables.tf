variable "name" {
  description = "The prefix of the names of all AWS resources."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,19}$", var.name))
    error_message = "name must consist of 1 to 20 lowercase letters, digits and hyphens, and must start with a letter."
  }
}

variable "vpc_range" {
  description = "The VPC's IPv4 CIDR range."
  type        = string
  default     = "10.0.0.0/16"

  validation {
    condition     = try(cidrsubnet(var.vpc_range, 0, 0) == var.vpc_range, false)
    error_message = "vpc_range must be a CIDR range without host bits, such as 10.0.0.0/16."
  }
}

variable "zones" {
  description = "The availability zones, keyed by a short name, with the CIDR ranges of their subnets: public (for the NAT gateway), app (for clients), and cluster and replication (for a node's two interfaces)."
  type = map(object({
    zone        = string
    public      = string
    app         = string
    cluster     = string
    replication = string
  }))

  validation {
    condition     = length(var.zones) >= 2 && length(distinct([for each in var.zones : each.zone])) == length(var.zones)
    error_message = "zones must list at least two availability zones, without duplicates, because nodes in the same zone can fail together."
  }

  validation {
    condition = alltrue([
      for each in var.zones : alltrue([
        for range in [each.public, each.app, each.cluster, each.replication] :
        try(
          cidrsubnet(range, 0, 0) == range &&
          cidrsubnet("${cidrhost(range, 0)}/${split("/", var.vpc_range)[1]}", 0, 0) == var.vpc_range,
          false
        )
      ])
    ])
    error_message = "Every subnet must be a CIDR range within vpc_range and without host bits, such as 10.0.1.0/24."
  }
}

variable "virtual_ip" {
  description = "The virtual IP in CIDR notation, such as 10.1.0.10/32. It must be outside the VPC's range, because a route cannot move an address within that range to another zone."
  type        = string

  validation {
    condition     = can(regex("/32$", var.virtual_ip)) && can(cidrhost(var.virtual_ip, 0))
    error_message = "virtual_ip must be a single IPv4 address with the suffix /32, such as 10.1.0.10/32."
  }

  validation {
    condition     = try(cidrsubnet("${cidrhost(var.virtual_ip, 0)}/${split("/", var.vpc_range)[1]}", 0, 0) != var.vpc_range, true)
    error_message = "virtual_ip must be outside vpc_range, because a route cannot move an address within that range to another zone."
  }
}

variable "virtual_ip_routed" {
  description = "Whether to create the routes to the virtual IP. Set it to false if you use the cluster module, which creates them."
  type        = bool
  default     = true

  validation {
    condition     = !var.virtual_ip_routed || var.virtual_ip_interface != null
    error_message = "virtual_ip_routed requires virtual_ip_interface. If you use the cluster module, set virtual_ip_routed to false."
  }
}

variable "virtual_ip_interface" {
  description = "The ID of the network interface that the routes to the virtual IP initially target. The agents change the target afterwards."
  type        = string
  default     = null

  validation {
    condition     = var.virtual_ip_interface == null || startswith(coalesce(var.virtual_ip_interface, "-"), "eni-")
    error_message = "virtual_ip_interface must be null, or a network interface ID that starts with eni-."
  }
}

variable "on_premises_ranges" {
  description = "The CIDR ranges of on-premises networks (Direct Connect, VPN) that reach the VPC and the virtual IP through a transit gateway. If empty, no transit gateway is created."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for each in var.on_premises_ranges : try(cidrsubnet(each, 0, 0) == each, false) && !endswith(each, "/0")])
    error_message = "on_premises_ranges must contain CIDR ranges without host bits, such as 192.168.0.0/16. 0.0.0.0/0 is not allowed."
  }
}
