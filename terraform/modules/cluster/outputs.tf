output "cluster_toml" {
  description = "The generated cluster.toml, with the IDs of the created resources."
  value       = local.cluster_toml
}

output "policy" {
  description = "The IAM policy of the agents, as `kage iam-policy` prints it for cluster_toml."
  value       = local.policy
}

output "policies" {
  description = "The IAM policies that a node's role needs, keyed by purpose. Attach them to your own role if you set iam_instance_profile."
  value = merge(module.node[local.names[0]].policies, local.takes_snapshots ? { snapshots = local.snapshot_policy } : {}, local.restores ? { backups = local.backup_policy } : {}, var.doctor ? { doctor = local.doctor_policy } : {}, {
    # These policies differ between nodes in the package and in the expiry of the key access, so merge them.
    for purpose in ["first_boot", "first_key"] : purpose => jsonencode({
      Version = "2012-10-17"
      Statement = [
        for index, each in distinct(flatten([for node in module.node : jsondecode(node.policies[purpose]).Statement])) :
        merge(each, { Sid = "${each.Sid}${index}" }) # A Sid must be unique within a policy.
      ]
    })
  })
}

output "parameters" {
  description = "The names of the Parameter Store parameters that hold cluster.toml and the cluster key."
  value       = { for file, each in local.parameters : file => each.name }
}

output "nodes" {
  description = "Each node's instance ID, availability zone, network interface IDs and IAM role name. The first interface is the target of the routes to the virtual IP."
  value = {
    for name, each in module.node : name => {
      instance_id   = each.instance_id
      zone          = data.aws_subnet.node["${name}-0"].availability_zone
      interface_ids = each.interface_ids
      role_name     = each.role_name
    }
  }
}

output "upgrade" {
  description = "The commands that install `package` on existing nodes. Changing `package` does not upgrade them."
  value = try(join("\n", concat(
    ["On one node after another, in the order that `kage upgrade --plan` prints, standbys first, as root:"],
    [for name, each in local.packages : "${name}: kagemusha-first-boot '${each.source}' ${each.sha256}"]
  )), null)
}

output "image_id" {
  description = "The AMI ID for new nodes that use instance_type."
  value       = local.images[var.instance_type]
}

output "architecture" {
  description = "The processor architecture of instance_type: x86_64 or arm64."
  value       = local.architectures[var.instance_type]

  precondition {
    condition = alltrue([
      for name, each in var.nodes :
      (var.image_id == null || each.image_id != null) && (var.package == null || each.package != null)
      if each.instance_type != null && local.architectures[local.types[name]] != local.architectures[var.instance_type]
    ])
    error_message = "A node in `nodes` has a different processor architecture than ${var.instance_type}, so the cluster's image_id and package do not fit it. Set image_id and package in that node's entry."
  }
}
