# One cluster node: an EC2 instance with two network interfaces and, by default, an encrypted volume for its replica of
# the data.

locals {
  interface_ids = [aws_network_interface.first.id, aws_network_interface.second.id]
  data_disk     = var.data_volume ? "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${replace(aws_ebs_volume.data[0].id, "-", "")}" : null

  # The first boot may initialise the data volume only if the same plan created it, empty, and the instance. A volume
  # that an earlier plan created, or that was imported, may hold data.
  new_disk = alltrue([
    try(aws_ebs_volume.data[0].tags["kagemusha:planned"], "") == plantimestamp(),
    length(compact(aws_ebs_volume.data[*].snapshot_id)) == 0,
  ]) ? local.data_disk : null
}

# The interfaces are separate resources, so that routes can target the first one before the instance is created and
# after it is destroyed.
resource "aws_network_interface" "first" {
  description       = "${var.cluster} ${var.name}: clients, first comm path"
  subnet_id         = var.interfaces[0].subnet_id
  private_ips       = var.interfaces[0].address == null ? null : [var.interfaces[0].address]
  security_groups   = var.security_group_ids
  source_dest_check = false # It receives packets for the virtual IP, which AWS has not assigned to it.
  tags              = { Name = "${var.cluster}-${var.name}-0" }
}

resource "aws_network_interface" "second" {
  description     = "${var.cluster} ${var.name}: replication, second comm path"
  subnet_id       = var.interfaces[1].subnet_id
  private_ips     = var.interfaces[1].address == null ? null : [var.interfaces[1].address]
  security_groups = var.security_group_ids
  tags            = { Name = "${var.cluster}-${var.name}-1" }
}

# A launch template attaches the interfaces in a way that works with both major versions of the provider. Version 6
# deprecates the `network_interface` block of version 5, and version 5 lacks its replacement.
resource "aws_launch_template" "interfaces" {
  # checkov:skip=CKV_AWS_79:The instance resource itself requires IMDSv2.
  name_prefix = "${var.cluster}-${var.name}-"
  description = "The network interfaces of ${var.name}, and nothing else"

  dynamic "network_interfaces" {
    for_each = local.interface_ids
    content {
      device_index          = network_interfaces.key
      network_interface_id  = network_interfaces.value
      delete_on_termination = false
    }
  }
}

resource "aws_instance" "this" {
  # checkov:skip=CKV_AWS_126:The agents publish their own metrics every minute. Detailed EC2 monitoring costs extra and does not show the cluster's state.
  ami                  = var.image_id
  instance_type        = var.instance_type
  iam_instance_profile = coalesce(var.iam_instance_profile, one(aws_iam_instance_profile.this[*].name))
  ebs_optimized        = true
  user_data_base64     = base64gzip(local.user_data)
  key_name             = var.key_name
  tags                 = { Name = "${var.cluster}-${var.name}" }

  # A running agent recreates a missing route, so the instance must be destroyed before the routes.
  depends_on = [var.routes]

  launch_template {
    id      = aws_launch_template.interfaces.id
    version = "$Latest"
  }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  root_block_device {
    encrypted   = true
    kms_key_id  = var.kms_key_id
    volume_type = "gp3"
    volume_size = var.root_volume_gib
  }

  lifecycle {
    # These settings apply only when a node is created. A newer image, package or key must never replace the nodes of a
    # running cluster, least of all both at once. Upgrade nodes in place, or replace them one at a time, standby first.
    # The network interface resources manage the interfaces' own settings.
    ignore_changes = [
      ami, key_name, user_data_base64, root_block_device[0].encrypted, root_block_device[0].kms_key_id,
      root_block_device[0].volume_size, launch_template, source_dest_check,
    ]
    replace_triggered_by = [aws_network_interface.first.id, aws_network_interface.second.id]

    precondition {
      condition     = length(base64gzip(local.user_data)) <= 16384 * 4 / 3
      error_message = "The compressed user data exceeds the limit of 16 KiB. Move the larger entries of `files` into a package."
    }
  }
}

resource "aws_ebs_volume" "data" {
  count = var.data_volume ? 1 : 0

  availability_zone = var.zone
  size              = var.data_volume_gib
  type              = "gp3"
  encrypted         = true
  kms_key_id        = var.kms_key_id
  final_snapshot    = var.final_snapshot
  iops              = var.data_volume_iops
  throughput        = var.data_volume_throughput
  tags              = { Name = "${var.cluster}-${var.name}-data", "kagemusha:planned" = plantimestamp() }

  timeouts {
    delete = "24h" # The final snapshot may take hours.
  }

  lifecycle {
    # Ignore every attribute that would force a replacement, so that no plan destroys a replica of the data.
    # The tag keeps the time of the plan that created the volume (see `new_disk`).
    ignore_changes = [availability_zone, encrypted, kms_key_id, snapshot_id, tags["kagemusha:planned"]]
  }
}

resource "aws_volume_attachment" "data" {
  count = var.data_volume ? 1 : 0

  device_name = "/dev/sdf"
  volume_id   = aws_ebs_volume.data[0].id
  instance_id = aws_instance.this.id

  # A volume that the mirror is using cannot be detached, so destroy would time out on a running instance.
  stop_instance_before_detaching = true

  lifecycle {
    precondition {
      condition     = aws_ebs_volume.data[0].availability_zone == var.zone
      error_message = "The data volume of ${var.name} is in ${aws_ebs_volume.data[0].availability_zone}, but its new subnets are in ${var.zone}. A volume cannot move between zones. Use subnets in the volume's zone, or add another node in the new zone."
    }
  }
}
