output "cluster_toml" {
  description = "The finished cluster.toml, with the ids of what was made."
  value       = local.cluster_toml
}

output "policy" {
  description = "What the nodes' agents may do: what `kage iam-policy` prints for cluster_toml."
  value       = local.policy
}

output "policies" {
  description = "All that a node's role must allow, by purpose: for an instance profile of yours."
  value = merge(module.node[local.names[0]].policies, var.snapshots ? { snapshots = local.snapshot_policy } : {}, {
    # What differs from node to node: its package, and its time for the key.
    for purpose in ["first_boot", "first_key"] : purpose => jsonencode({
      Version = "2012-10-17"
      Statement = [
        for index, each in distinct(flatten([for node in module.node : jsondecode(node.policies[purpose]).Statement])) :
        merge(each, { Sid = "${each.Sid}${index}" }) # each once in a policy
      ]
    })
  })
}

output "parameters" {
  description = "Where the nodes get their files."
  value       = { for file, each in local.parameters : file => each.name }
}

output "nodes" {
  description = "Each node's instance, its interfaces (the one that the virtual IP is led to first) and its role."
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
  description = "How the nodes get `package`: a new one changes none by itself."
  value = try(join("\n", concat(
    ["On one node after another, in the order that `kage upgrade --plan` prints, standbys first, as root:"],
    [for name, each in local.packages : "${name}: kagemusha-first-boot '${each.source}' ${each.sha256}"],
    ["If that says `parameter not set`, the node is of an older kind: fetch the package, and `apt-get install ./FILE`."]
  )), null)
}

output "image_id" {
  description = "The AMI of new nodes of instance_type."
  value       = local.images[var.instance_type]
}

output "architecture" {
  description = "The processor of instance_type: x86_64 or arm64."
  value       = local.architectures[var.instance_type]

  precondition {
    condition = alltrue([
      for name, each in var.nodes :
      (var.image_id == null || each.image_id != null) && (var.package == null || each.package != null)
      if each.instance_type != null && local.architectures[local.types[name]] != local.architectures[var.instance_type]
    ])
    error_message = "A node in `nodes` has another processor than ${var.instance_type}, for which image_id and package are: name its own image_id and package there."
  }
}
