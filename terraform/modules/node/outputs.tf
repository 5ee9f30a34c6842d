output "instance_id" {
  description = "The instance."
  value       = aws_instance.this.id
}

output "interface_ids" {
  description = "The network interfaces, the one that the virtual IP is led to first."
  value       = local.interface_ids
}

output "addresses" {
  description = "Their addresses: the node's, in each comm path."
  value       = [aws_network_interface.first.private_ip, aws_network_interface.second.private_ip]
}

output "data_disk" {
  description = "What the node calls its data volume, after every boot: the mirror's disk."
  value       = local.data_disk
}

output "data_volume_id" {
  description = "The data volume."
  value       = aws_ebs_volume.data.id
}

output "role_name" {
  description = "The node's role; null with an instance profile of yours."
  value       = one(aws_iam_role.this[*].name)
}

output "policies" {
  description = "All that the node's role must allow, by purpose."
  value = {
    agent           = var.policy
    first_boot      = local.first_boot
    first_key       = local.first_key
    session_manager = local.session_manager
  }
}
