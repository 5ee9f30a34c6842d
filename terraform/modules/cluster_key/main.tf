# The cluster key, which encrypts and authenticates the traffic between the nodes. Terraform writes it once and never
# reads it back, so it appears in no state, plan or user data. The nodes fetch it with their IAM roles.

# The password has far more than the 256 random bits that a key needs. Its SHA-256 has the format of the key file, which
# is 64 hexadecimal digits.
ephemeral "aws_secretsmanager_random_password" "this" {
  password_length     = 64
  exclude_punctuation = true
}

resource "aws_ssm_parameter" "this" {
  # checkov:skip=CKV_AWS_337:The AWS-managed key for Parameter Store encrypts it. A customer-managed key would remain for a week after a destroy.
  name        = var.name
  description = "The key that seals what the nodes of ${var.cluster} say to each other"
  type        = "SecureString"
  value_wo    = sha256(ephemeral.aws_secretsmanager_random_password.this.random_password)
  # Do not change this number. Terraform would write a new key, and new nodes could not communicate with existing ones.
  # Rotate the key with `kage keygen` instead.
  value_wo_version = 1
}
