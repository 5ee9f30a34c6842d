# The node's dedicated IAM role. It allows the calls that the agent needs for this cluster.toml, reading cluster.toml
# and the agent's package, reading the cluster key during the first hour, and Session Manager shells. AWS's managed
# policies for Session Manager are not used, because they allow reading every parameter in the account, including the
# keys of other clusters.

data "aws_region" "current" {}
data "aws_partition" "current" {}

locals {
  own_role = var.iam_instance_profile == null ? 1 : 0
  first_boot = jsonencode({ Version = "2012-10-17", Statement = concat(
    [{
      Sid      = "OwnConfiguration"
      Effect   = "Allow"
      Action   = ["ssm:GetParameter"]
      Resource = [var.parameters.config.arn]
    }],
    [for key in regexall("^s3://(.*)$", try(var.package.source, ""))[*][0] : {
      Sid      = "OwnPackage"
      Effect   = "Allow"
      Action   = ["s3:GetObject"]
      Resource = ["arn:${data.aws_partition.current.partition}:s3:::${key}"]
    }]
  ) })
  first_key = jsonencode({ Version = "2012-10-17", Statement = [{
    Sid       = "OwnKeyAtFirst"
    Effect    = "Allow"
    Action    = ["ssm:GetParameter"]
    Resource  = [var.parameters.key.arn]
    Condition = { DateLessThan = { "aws:CurrentTime" = timeadd(terraform_data.created.output, "1h") } }
  }] })
  session_manager = jsonencode({ Version = "2012-10-17", Statement = [{
    Effect = "Allow"
    Action = [
      "ssm:UpdateInstanceInformation",
      "ssmmessages:CreateControlChannel",
      "ssmmessages:CreateDataChannel",
      "ssmmessages:OpenControlChannel",
      "ssmmessages:OpenDataChannel",
    ]
    Resource = ["*"] # These actions do not support resource-level permissions.
  }] })
}

# Processes on the node can use its role, and the cluster key allows impersonating any node. The role can therefore read
# the key only for one hour after the instance is created; the first boot takes minutes. This resource stores the
# creation time, so that later applies change nothing and a replacement instance gets a new hour.
resource "terraform_data" "created" {
  input            = timestamp()
  triggers_replace = [aws_instance.this.id]

  lifecycle {
    ignore_changes = [input]
  }
}

# A node cannot use the arbiter's vote without its role. When the role path or the instance profile changes, this
# resource ensures that the old role's policies are destroyed only after the instance has been updated. The first_key
# policy is excluded, because it depends on the instance's creation time. Including it would make Terraform create a
# replacement instance before destroying the old one, while the interfaces are still in use.
resource "terraform_data" "allowed" {
  input      = concat(aws_iam_role_policy.agent[*].id, aws_iam_role_policy.first_boot[*].id, aws_iam_role_policy.session_manager[*].id)
  depends_on = [aws_instance.this]
}

resource "aws_iam_role" "this" {
  count = local.own_role

  name_prefix          = "${var.cluster}-${var.name}-"
  path                 = var.iam_role_path
  permissions_boundary = var.iam_role_permissions_boundary
  description          = "The node ${var.name} of the cluster ${var.cluster}"
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRole"
      Principal = { Service = "ec2.amazonaws.com" }
    }]
  })

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_iam_role_policy" "agent" {
  count = local.own_role

  name   = "kagemusha"
  role   = aws_iam_role.this[0].id
  policy = var.policy

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_iam_role_policy" "first_boot" {
  count = local.own_role

  name   = "first-boot"
  role   = aws_iam_role.this[0].id
  policy = local.first_boot

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_iam_role_policy" "first_key" {
  count = local.own_role

  name   = "first-key"
  role   = aws_iam_role.this[0].id
  policy = local.first_key
}

resource "aws_iam_role_policy" "session_manager" {
  # checkov:skip=CKV_AWS_355:These actions do not support resource-level permissions, and are the minimum that Session Manager needs.
  # checkov:skip=CKV_AWS_290:These actions do not support resource-level permissions, and affect only the instance's own sessions.
  count = local.own_role

  name   = "session-manager"
  role   = aws_iam_role.this[0].id
  policy = local.session_manager

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_iam_instance_profile" "this" {
  count = local.own_role

  name_prefix = "${var.cluster}-${var.name}-"
  path        = var.iam_role_path
  role        = aws_iam_role.this[0].name

  lifecycle {
    create_before_destroy = true
  }
}
