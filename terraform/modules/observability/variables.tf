variable "cluster" {
  description = "The cluster's name in cluster.toml, which is the Cluster dimension of its metrics."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,19}$", var.cluster))
    error_message = "cluster must consist of 1 to 20 lowercase letters, digits and hyphens, and must start with a letter."
  }
}

variable "nodes" {
  description = "A map from each node's name to its instance ID."
  type        = map(string)

  validation {
    condition     = length(var.nodes) >= 2
    error_message = "nodes must list at least two nodes."
  }
}

variable "hierarchies" {
  description = "The names of the hierarchies to monitor. An alarm fires if one of them is not in service on any node."
  type        = set(string)

  validation {
    condition     = length(var.hierarchies) > 0
    error_message = "hierarchies must list at least one hierarchy."
  }
}

variable "namespace" {
  description = "The CloudWatch namespace in which the agents publish their metrics."
  type        = string
  default     = "Kagemusha"

  validation {
    condition     = can(regex("^[A-Za-z0-9._/#-]{1,255}$", var.namespace)) && !startswith(var.namespace, "AWS/")
    error_message = "namespace must consist of 1 to 255 letters, digits and the characters . _ / # -, and must not start with AWS/."
  }
}

variable "emails" {
  description = "The email addresses that receive notices and alarms. Each recipient must confirm the subscription once."
  type        = set(string)
  default     = []

  validation {
    condition     = alltrue([for each in var.emails : can(regex("^[^@\\s]+@[^@\\s]+\\.[^@\\s]+$", each))])
    error_message = "emails must contain email addresses, such as ops@example.com."
  }
}
