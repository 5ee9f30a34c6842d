variable "name" {
  description = "The cluster's name, and what the names of everything here begin with."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,19}$", var.name))
    error_message = "name has 1 to 20 small letters, digits and -, and begins with a letter."
  }
}

variable "vpc_id" {
  description = "The VPC."
  type        = string
}

variable "nodes" {
  description = "The nodes; the first by name has the highest priority. Each has two subnets of one zone, one for each comm path; the other settings stand in the place of the cluster's for this node alone. addresses: null has AWS choose them. A changed instance_type restarts the node; one with another processor replaces its instance, and its data stays. Without one of its own a node has the cluster's."
  type = map(object({
    subnet_ids          = list(string)
    addresses           = optional(list(string), [null, null])
    instance_type       = optional(string)
    image_id            = optional(string)
    package             = optional(object({ source = string, sha256 = string }))
    device              = optional(string)
    data_volume_gib     = optional(number)
    kms_key_id          = optional(string)
    deletion_protection = optional(bool)
  }))

  validation {
    condition     = length(var.nodes) >= 2 && alltrue([for each in var.nodes : length(each.subnet_ids) == 2 && length(each.addresses) == 2])
    error_message = "nodes names at least two, each with two subnet_ids."
  }
}

variable "replaced" {
  description = "The nodes that `kage node remove` or `kage node replace` was run for, once for each time and in that order, as `replaced` in `kage config show`. The agents refuse a cluster.toml that lacks one."
  type        = list(string)
  default     = []
}

variable "route_table_ids" {
  description = "The route tables that lead clients to the virtual IP, each under a name of your choice. What makes them must have no `route` blocks: these would take the agents' routes away."
  type        = map(string)
}

variable "virtual_ip" {
  description = "The virtual IP as a route, such as 10.1.0.10/32, outside of the VPC's ranges."
  type        = string

  validation {
    condition     = can(regex("/32$", var.virtual_ip)) && can(cidrhost(var.virtual_ip, 0))
    error_message = "virtual_ip is one IPv4 address with /32, such as 10.1.0.10/32."
  }
}

variable "client_ranges" {
  description = "Where clients of the virtual IP come from."
  type        = list(string)
}

variable "client_ports" {
  description = "The TCP ports that they use."
  type        = set(number)
}

variable "security_group_ids" {
  description = "Further security groups of the nodes. Of what they reach, the cluster's own allows AWS, packages and each other alone: DNS servers of yours, monitoring, backups and the like need one."
  type        = list(string)
  default     = []
}

variable "hierarchy" {
  description = "What runs on one node at a time: the hierarchy's name."
  type        = string
  default     = "service"
}

variable "resources" {
  description = "What it consists of between its data and its virtual IP, as tables of cluster.toml: [hierarchy.HIERARCHY.resource.NAME]. The lowest depends on fs-DATA, as data names it."
  type        = string
  default     = ""
}

variable "top" {
  description = "Which of these resources the virtual IP depends on; null: the filesystem alone."
  type        = string
  default     = null
}

variable "data" {
  description = "The mirrored data: the mirror's name, and where its filesystem is mounted."
  type        = object({ name = string, mount_point = string })
  default     = { name = "data", mount_point = "/srv/data" }
}

variable "statements" {
  description = "What the agents may do besides, as IAM statements: `kage iam-policy` prints them for resources that call AWS. Write instances in it, as fencing needs them, by their ids: a reference to a node's instance would have Terraform make its successor first, for which the interfaces aren't free."
  type        = any
  default     = []
}

variable "package" {
  description = "The agent's package, .deb or .rpm: where the nodes get it, https://… or s3://BUCKET/KEY, and its SHA-256. null: the image brings it. A new one changes no node: the output upgrade says how."
  type        = object({ source = string, sha256 = string })
  default     = null
}

variable "ssm_agent" {
  description = "The package of AWS's SSM agent for images without one, as the module node has it."
  type        = object({ source = string, sha256 = string })
  default     = null
}

variable "key_name" {
  description = "An EC2 key pair for SSH, a way into a node whose first boot can't install the SSM agent; one of security_group_ids has to let SSH in. null: none. It counts when a node is made."
  type        = string
  default     = null
}

variable "proxy" {
  description = "An HTTP proxy for all that the nodes ask of AWS and of their distribution, and what is reached without it. null: none."
  type        = object({ url = string, except = optional(list(string), []) })
  default     = null
}

variable "files" {
  description = "Further files that the nodes get at their first boot, such as scripts that resources name: absolute path -> content."
  type        = map(string)
  default     = {}
}

variable "image_id" {
  description = "The nodes' AMI, of a supported system; null: Debian's newest for the architecture of instance_type. A new one changes no node."
  type        = string
  default     = null
}

variable "instance_type" {
  description = "The type that a node is made with, a Nitro one. A new one changes no node that there is: give one after another an instance_type of its own, in nodes."
  type        = string
  default     = "t3.medium"
}

variable "device" {
  description = "What the nodes call their first network interface: ens5 on Nitro types up to the sixth generation, eth0 with RHEL 9's images. A node that calls it differently has a device of its own in nodes."
  type        = string
  default     = "ens5"
}

variable "root_volume_gib" {
  description = "The size of a node's root volume, at least the image's. It counts when a node is made."
  type        = number
  default     = 16

  validation {
    condition     = var.root_volume_gib >= 1 && var.root_volume_gib <= 16384 && floor(var.root_volume_gib) == var.root_volume_gib
    error_message = "root_volume_gib is a whole number from 1 to 16384."
  }
}

variable "data_volume_gib" {
  description = "The size of each node's volume with its copy of the data. It grows while it is used."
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

variable "replication_path" {
  description = "The comm path that the mirror uses while it works: replication (the second interface) or cluster (the first). null: replication for a new cluster; an existing cluster keeps its cluster.toml."
  type        = string
  default     = null

  validation {
    condition     = contains(["cluster", "replication"], coalesce(var.replication_path, "cluster"))
    error_message = "replication_path is null, cluster or replication."
  }
}

variable "snapshots" {
  description = "Allow the nodes to run `kage mirror snapshot` for the mirror of data."
  type        = bool
  default     = false
}

variable "kms_key_id" {
  description = "The ARN of the KMS key that a node's volumes are made with; null: the account's own key for EBS. A new one changes no volume that there is."
  type        = string
  default     = null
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

variable "emails" {
  description = "Who gets notices and alarms by mail."
  type        = set(string)
  default     = []
}

variable "iam_role_path" {
  description = "The path of the nodes' roles and instance profiles."
  type        = string
  default     = "/"
}

variable "iam_role_permissions_boundary" {
  description = "The ARN of the policy that bounds the nodes' roles; null: none."
  type        = string
  default     = null
}

variable "iam_instance_profile" {
  description = "The name, known before it is applied, of an instance profile of yours for all nodes, whose role allows what the output policies says; null: each node gets a role of its own."
  type        = string
  default     = null
}

variable "final_snapshot" {
  description = "Keep a snapshot of each copy of the data when its volume is destroyed."
  type        = bool
  default     = true
}

variable "deletion_protection" {
  description = "Have `terraform destroy` end before it touches anything. To destroy the cluster, apply false first."
  type        = bool
  default     = true
}
