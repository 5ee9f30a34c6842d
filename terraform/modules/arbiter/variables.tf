variable "kind" {
  description = "The service that stores the votes: dynamodb (a table) or s3 (a bucket)."
  type        = string
  default     = "dynamodb"

  validation {
    condition     = contains(["dynamodb", "s3"], var.kind)
    error_message = "kind must be dynamodb or s3."
  }
}

variable "name" {
  description = "The name of the table or bucket. A bucket name must be globally unique."
  type        = string

  validation {
    condition     = can(regex("^[a-z0-9][a-z0-9-]{1,61}[a-z0-9]$", var.name))
    error_message = "name must consist of 3 to 63 lowercase letters, digits and hyphens, and must not start or end with a hyphen."
  }
}

variable "deletion_protection" {
  description = "Whether to prevent `terraform destroy` from deleting the votes. Without the arbiter, two nodes that cannot reach each other have no third vote."
  type        = bool
  default     = true
}
