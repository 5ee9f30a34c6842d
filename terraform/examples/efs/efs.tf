# The EFS file system, with one mount target in the zone of each node.

resource "aws_efs_file_system" "data" {
  # checkov:skip=CKV_AWS_184:The example uses the account's default EFS key. Set kms_key_id to use a key of your own.
  encrypted       = true
  throughput_mode = "elastic"
  tags            = { Name = "site-data" }

  lifecycle {
    prevent_destroy = true # EFS takes no final snapshot.
  }
}

resource "aws_efs_mount_target" "node" {
  for_each = var.subnet_ids

  file_system_id  = aws_efs_file_system.data.id
  subnet_id       = each.value[0]
  security_groups = [aws_security_group.efs.id]
}

resource "aws_security_group" "efs" {
  name        = "site-efs"
  description = "The mount targets of the file system"
  vpc_id      = var.vpc_id

  ingress {
    description     = "NFS from the nodes"
    protocol        = "tcp"
    from_port       = 2049
    to_port         = 2049
    security_groups = [aws_security_group.efs_clients.id]
  }
}

resource "aws_security_group" "efs_clients" {
  name        = "site-efs-clients"
  description = "The nodes that mount the file system"
  vpc_id      = var.vpc_id
}

# This rule is a separate resource, because the two groups refer to each other.
resource "aws_vpc_security_group_egress_rule" "efs_clients" {
  description                  = "NFS to the mount targets"
  security_group_id            = aws_security_group.efs_clients.id
  referenced_security_group_id = aws_security_group.efs.id
  ip_protocol                  = "tcp"
  from_port                    = 2049
  to_port                      = 2049
}
