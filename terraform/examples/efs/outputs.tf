output "cluster" {
  description = "All outputs of the cluster module."
  value       = module.cluster
}

output "file_system_id" {
  description = "The ID of the EFS file system."
  value       = aws_efs_file_system.data.id
}
