output "instance_id" {
  description = "The ID of the EC2 instance."
  value       = aws_instance.this.id
}

output "interface_ids" {
  description = "The IDs of both network interfaces. The first is the target of the routes to the virtual IP."
  value       = local.interface_ids
}

output "addresses" {
  description = "The private IP addresses of both interfaces, one for each comm path."
  value       = [aws_network_interface.first.private_ip, aws_network_interface.second.private_ip]
}

output "data_disk" {
  description = "The stable device path of the data volume on the node, for use as the mirror's disk, or null without a data volume."
  value       = local.data_disk
}

output "data_volume_id" {
  description = "The ID of the data volume, or null without one."
  value       = one(aws_ebs_volume.data[*].id)
}

output "role_name" {
  description = "The name of the node's IAM role, or null if iam_instance_profile is set."
  value       = one(aws_iam_role.this[*].name)
}

output "policies" {
  description = "The IAM policies that the node's role needs, keyed by purpose."
  value = {
    agent           = var.policy
    first_boot      = local.first_boot
    first_key       = local.first_key
    session_manager = local.session_manager
  }
}
