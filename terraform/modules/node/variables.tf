variable "name" {
  description = "What cluster.toml calls the node, such as db-01."
  type        = string

  validation {
    condition     = can(regex("^[a-z0-9][a-z0-9-]{0,15}$", var.name))
    error_message = "name has 1 to 16 small letters, digits and -, and doesn't begin with -."
  }
}

variable "cluster" {
  description = "The cluster's name, as in cluster.toml."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,19}$", var.cluster))
    error_message = "cluster has 1 to 20 small letters, digits and -, and begins with a letter."
  }
}

variable "interfaces" {
  description = "Two network interfaces in different subnets of one zone, so that the comm paths fail apart: each with its subnet, the subnet's range, and the node's address there, null to have AWS choose one. Routes to the virtual IP lead to the first."
  type = list(object({
    subnet_id = string
    range     = string
    address   = string
  }))

  validation {
    condition     = length(var.interfaces) == 2 && length(distinct([for each in var.interfaces : each.subnet_id])) == length(var.interfaces)
    error_message = "interfaces are two, in different subnets."
  }

  validation {
    condition = alltrue([
      for each in var.interfaces :
      each.address == null || try(cidrsubnet("${each.address}/${split("/", each.range)[1]}", 0, 0) == each.range && each.address != cidrhost(each.range, 1), false)
    ])
    error_message = "Each interface's address is within its range, and not the router's (the range's first)."
  }
}

variable "routes" {
  description = "The ids of the routes to the virtual IP: they are there before the instance, and go after it."
  type        = list(string)
  default     = []
}

variable "security_group_ids" {
  description = "The security groups of both interfaces."
  type        = list(string)

  validation {
    condition     = length(var.security_group_ids) > 0
    error_message = "security_group_ids names at least one: without any, AWS gives the VPC's default group."
  }
}

variable "image_id" {
  description = "The AMI, of a supported system: Debian 12 or 13, Ubuntu 24.04, Amazon Linux 2023, RHEL 9 or 10."
  type        = string

  validation {
    condition     = startswith(var.image_id, "ami-")
    error_message = "image_id is an AMI's id, ami-…"
  }
}

variable "instance_type" {
  description = "The instance's type: a Nitro one, with two network interfaces at least. One with another processor replaces the instance; its data stays."
  type        = string
  default     = "t3.medium"

  validation {
    condition     = can(regex("^[a-z0-9-]+\\.[a-z0-9-]+$", var.instance_type))
    error_message = "instance_type is such as t3.medium."
  }
}

variable "key_name" {
  description = "An EC2 key pair for SSH, a way in where Session Manager has none; null: none. It counts when the instance is made."
  type        = string
  default     = null
}

variable "zone" {
  description = "The availability zone of both subnets, for the data volume."
  type        = string

  validation {
    condition     = can(regex("^[a-z]{2,4}(-[a-z]+)+-[0-9]{1,2}[a-z]$", var.zone))
    error_message = "zone is an availability zone such as ap-northeast-1a."
  }
}

variable "root_volume_gib" {
  description = "The size of the root volume, at least the image's. It counts when the instance is made."
  type        = number
  default     = 16

  validation {
    condition     = var.root_volume_gib >= 1 && var.root_volume_gib <= 16384 && floor(var.root_volume_gib) == var.root_volume_gib
    error_message = "root_volume_gib is a whole number from 1 to 16384."
  }
}

variable "data_volume_gib" {
  description = "The size of the volume that holds this node's copy of the data."
  type        = number
  default     = 20

  validation {
    condition     = var.data_volume_gib >= 1 && var.data_volume_gib <= 16384 && floor(var.data_volume_gib) == var.data_volume_gib
    error_message = "data_volume_gib is a whole number from 1 to 16384."
  }
}

variable "data_volume_iops" {
  description = "The provisioned IOPS of the data volume (gp3), at most 500 per GiB. null: 3000 for a new volume, and no change to an existing one."
  type        = number
  default     = null

  validation {
    condition     = var.data_volume_iops == null || try(var.data_volume_iops >= 3000 && var.data_volume_iops <= 80000 && floor(var.data_volume_iops) == var.data_volume_iops, false)
    error_message = "data_volume_iops is null, or a whole number from 3000 to 80000."
  }

  validation {
    condition     = var.data_volume_iops == null || try(var.data_volume_iops <= max(3000, 500 * var.data_volume_gib), false)
    error_message = "data_volume_iops is at most 500 for each GiB of data_volume_gib: enlarge the volume, or lower the IOPS."
  }
}

variable "data_volume_throughput" {
  description = "The provisioned throughput of the data volume in MiB/s, at most a quarter of its IOPS. null: 125 for a new volume, and no change to an existing one."
  type        = number
  default     = null

  validation {
    condition     = var.data_volume_throughput == null || try(var.data_volume_throughput >= 125 && var.data_volume_throughput <= 2000 && floor(var.data_volume_throughput) == var.data_volume_throughput, false)
    error_message = "data_volume_throughput is null, or a whole number of MiB/s from 125 to 2000."
  }

  validation {
    condition     = var.data_volume_throughput == null || try(4 * var.data_volume_throughput <= coalesce(var.data_volume_iops, 3000), false)
    error_message = "data_volume_throughput is at most a quarter of data_volume_iops (750 MiB/s at the default of 3000): raise the IOPS, or lower the throughput."
  }
}

variable "kms_key_id" {
  description = "The ARN of the KMS key that both volumes are made with; null: the account's own key for EBS. A new one changes no volume that there is."
  type        = string
  default     = null

  validation {
    condition     = var.kms_key_id == null || can(regex("^arn:[a-z-]+:kms:", var.kms_key_id))
    error_message = "kms_key_id is a KMS key's ARN, arn:aws:kms:…"
  }
}

variable "policy" {
  description = "What the agent may do, as JSON: what `kage iam-policy` prints for the cluster.toml. Write instances in it, as fencing needs them, by their ids: a reference to a node's instance would have Terraform make its successor first, for which the interfaces aren't free."
  type        = string

  validation {
    condition = try(alltrue([
      for each in jsondecode(var.policy).Statement :
      each.Effect == "Allow" && alltrue([for action in flatten([each.Action]) : !endswith(action, "*")])
    ]), false)
    error_message = "policy is an IAM policy that allows actions by their whole names, as `kage iam-policy` prints it."
  }
}

variable "parameters" {
  description = "The Parameter Store parameters that the node's files come from at its first boot: cluster.toml, and the cluster key as a SecureString."
  type = object({
    config = object({ name = string, arn = string })
    key    = object({ name = string, arn = string })
  })

  validation {
    condition     = alltrue([for each in values(var.parameters) : startswith(each.name, "/") && endswith(each.arn, each.name)])
    error_message = "Each of parameters has a name that begins with /, and the ARN that ends with it."
  }
}

variable "package" {
  description = "The agent's package, .deb or .rpm as the image's system has it: where it is, https://… or s3://BUCKET/KEY, and its SHA-256, which is checked before it is installed. An image that brings one keeps it; null: the image brings one."
  type = object({
    source = string
    sha256 = string
  })

  validation {
    condition     = var.package == null || can(regex("^(https://[^\\s']+|s3://[a-z0-9.-]+/[^\\s']+)\\.(deb|rpm)$", var.package.source))
    error_message = "package.source is https://… or s3://BUCKET/…, and ends with .deb or .rpm."
  }

  validation {
    condition     = var.package == null || can(regex("^[0-9a-f]{64}$", var.package.sha256))
    error_message = "package.sha256 is 64 small hexadecimal digits, as sha256sum prints them."
  }
}

variable "ssm_agent" {
  description = "The package of AWS's SSM agent, which runs as root and offers the shells, for images without one: where it is, https://….deb or .rpm, and its SHA-256, which is checked before it is installed. null: one of AWS's, whose signature is checked."
  type = object({
    source = string
    sha256 = string
  })
  default = null

  validation {
    condition     = var.ssm_agent == null || (can(regex("^https://[^\\s']+\\.(deb|rpm)$", var.ssm_agent.source)) && can(regex("^[0-9a-f]{64}$", var.ssm_agent.sha256)))
    error_message = "ssm_agent is null, or has a source, https://….deb or .rpm, and its sha256, 64 small hexadecimal digits."
  }
}

variable "proxy" {
  description = "An HTTP proxy for all that the node asks of AWS and of its distribution, such as http://10.0.0.5:3128, and the names and addresses that are reached without it, such as those of VPC endpoints. null: none."
  type = object({
    url    = string
    except = optional(list(string), [])
  })
  default = null

  validation {
    condition     = var.proxy == null || can(regex("^https?://[^\\s'\"]+$", join("", concat([var.proxy.url], var.proxy.except))))
    error_message = "proxy is null, or has a url, http://HOST:PORT, and in except names and addresses without spaces or quotes."
  }
}

variable "files" {
  description = "Further files that the node gets at its first boot, such as the scripts that cluster.toml names: absolute path -> content. They are root's, and may be executed by all."
  type        = map(string)
  default     = {}

  validation {
    condition     = alltrue([for path in keys(var.files) : startswith(path, "/")])
    error_message = "The paths of files are absolute."
  }
}

variable "folders" {
  description = "Folders that the node gets at its first boot, such as mount points."
  type        = set(string)
  default     = []

  validation {
    condition     = alltrue([for path in var.folders : startswith(path, "/")])
    error_message = "The paths of folders are absolute."
  }
}

variable "final_snapshot" {
  description = "Keep a snapshot of the data volume when it is destroyed."
  type        = bool
  default     = false
}

variable "iam_role_path" {
  description = "The path of the node's role and instance profile."
  type        = string
  default     = "/"
}

variable "iam_role_permissions_boundary" {
  description = "The ARN of the policy that bounds the node's role; null: none."
  type        = string
  default     = null
}

variable "iam_instance_profile" {
  description = "The name, known before it is applied, of an instance profile of yours, whose role allows what the output policies says; null: the node gets a role of its own."
  type        = string
  default     = null
}
