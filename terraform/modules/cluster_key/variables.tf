variable "cluster" {
  description = "The cluster's name. It is used only in the parameter's description."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,19}$", var.cluster))
    error_message = "cluster must consist of 1 to 20 lowercase letters, digits and hyphens, and must start with a letter."
  }
}

variable "name" {
  description = "The name of the parameter in Parameter Store."
  type        = string

  validation {
    condition     = can(regex("^(/[A-Za-z0-9_.-]+)+$", var.name))
    error_message = "name must start with /, and its segments may contain only letters, digits, periods, hyphens and underscores."
  }
}
