output "cluster" {
  description = "All outputs of the cluster module."
  value       = module.cluster
}
