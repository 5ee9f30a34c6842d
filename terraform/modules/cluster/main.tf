# A cluster in an existing VPC: the nodes, the routes to the virtual IP, the arbiter, the cluster key and the alarms.

locals {
  names      = sort(keys(var.nodes))
  has_mirror = var.data != null
  files      = { config = "cluster.toml", key = "cluster.key" }
  # The names and ARNs are constructed, because a reference to the resources would be a dependency cycle: cluster.toml
  # contains the nodes' volume IDs, and the nodes' roles contain the parameters' ARNs.
  parameters = {
    for purpose, file in local.files : purpose => {
      name = "/kagemusha/${var.name}/${file}"
      arn  = "${local.own_arn.ssm}:parameter/kagemusha/${var.name}/${file}"
    }
  }
  own_arn = {
    for service in ["ec2", "ssm"] : service =>
    "arn:${data.aws_partition.current.partition}:${service}:${data.aws_region.current.id}:${data.aws_caller_identity.current.account_id}"
  }
  # A node's default image depends on the processor architecture of its instance type.
  types = { for name, each in terraform_data.instance_type : name => each.input }
  architectures = {
    for type, each in data.aws_ec2_instance_type.node : type => one(setintersection(each.supported_architectures, ["x86_64", "arm64"]))
  }
  images   = { for type in keys(local.architectures) : type => coalesce(local.image_id, try(data.aws_ami.debian[type].id, null)) }
  image_id = nonsensitive(var.image_id) # An AMI ID is not secret, but aws_ssm_parameter, a common source, marks it sensitive.
  packages = { for name, each in var.nodes : name => each.package == null ? var.package : each.package }
}

data "aws_caller_identity" "current" {}
data "aws_partition" "current" {}
data "aws_region" "current" {}

data "aws_ec2_instance_type" "node" {
  for_each = setunion([var.instance_type], values(local.types))

  instance_type = each.key
}

data "aws_ami" "debian" {
  for_each = local.image_id == null ? local.architectures : {}

  owners      = ["136693071363"] # Debian: https://wiki.debian.org/Cloud/AmazonEC2Image
  most_recent = true

  filter {
    name   = "name"
    values = ["debian-12-${each.value == "arm64" ? "arm64" : "amd64"}-*"]
  }
}

data "aws_vpc" "this" {
  id = var.vpc_id
}

data "aws_subnet" "node" {
  for_each = { for each in setproduct(local.names, [0, 1]) : "${each[0]}-${each[1]}" => var.nodes[each[0]].subnet_ids[each[1]] }

  id = each.value
}

# Each node keeps the instance type that it was created with, or that its entry in `nodes` last set. Applying a change
# of the cluster-wide type would restart all nodes at once.
resource "terraform_data" "instance_type" {
  for_each = var.nodes

  input            = coalesce(each.value.instance_type, var.instance_type)
  triggers_replace = each.value.instance_type

  lifecycle {
    ignore_changes = [input]

    precondition {
      condition     = data.aws_subnet.node["${each.key}-0"].availability_zone == data.aws_subnet.node["${each.key}-1"].availability_zone
      error_message = "The subnets of ${each.key} are in different availability zones. Both interfaces of an instance must be in the same zone."
    }
  }
}

check "instance_types" {
  assert {
    condition = alltrue([
      for name, each in var.nodes : each.instance_type != null || terraform_data.instance_type[name].input == var.instance_type
    ])
    error_message = "Existing nodes keep their instance type, because changing all of them to ${var.instance_type} would restart them at once. Set instance_type in `nodes` for one node at a time, standby first."
  }
}

module "node" {
  source   = "../node"
  for_each = var.nodes

  name    = each.key
  cluster = var.name
  zone    = data.aws_subnet.node["${each.key}-0"].availability_zone
  interfaces = [
    for index in [0, 1] : {
      subnet_id = each.value.subnet_ids[index]
      range     = data.aws_subnet.node["${each.key}-${index}"].cidr_block
      address   = each.value.addresses[index]
    }
  ]
  routes                        = [for each in aws_route.virtual_ip : each.id]
  security_group_ids            = concat([aws_security_group.nodes.id], var.security_group_ids)
  image_id                      = coalesce(each.value.image_id, local.images[local.types[each.key]])
  instance_type                 = local.types[each.key]
  root_volume_gib               = var.root_volume_gib
  data_volume                   = local.has_mirror
  data_volume_gib               = coalesce(each.value.data_volume_gib, var.data_volume_gib)
  data_volume_iops              = var.data_volume_iops
  data_volume_throughput        = var.data_volume_throughput
  kms_key_id                    = try(coalesce(each.value.kms_key_id, var.kms_key_id), null)
  final_snapshot                = var.final_snapshot
  policy                        = local.policy
  parameters                    = local.parameters
  package                       = local.packages[each.key]
  ssm_agent                     = var.ssm_agent
  key_name                      = var.key_name
  proxy                         = var.proxy
  files                         = var.files
  folders                       = concat(var.data[*].mount_point, var.folders)
  distribution_packages         = var.distribution_packages
  disabled_units                = var.disabled_units
  iam_role_path                 = var.iam_role_path
  iam_role_permissions_boundary = var.iam_role_permissions_boundary
  iam_instance_profile          = var.iam_instance_profile
}

# An unattached placeholder, because the routes need a target until a node puts the virtual IP in service.
resource "aws_network_interface" "nowhere" {
  description     = "${var.name}: where clients of the virtual IP are led until a node serves them"
  subnet_id       = var.nodes[local.names[0]].subnet_ids[0]
  private_ips     = var.placeholder_address == null ? null : [var.placeholder_address]
  security_groups = [aws_security_group.nodes.id]
  tags            = { Name = "${var.name}-nowhere" }

  lifecycle {
    ignore_changes = [private_ips] # An existing placeholder has no node's address.
  }
}

# Terraform only creates and destroys these routes. The agents change their target at every failover.
resource "aws_route" "virtual_ip" {
  for_each = var.route_table_ids

  route_table_id         = each.value
  destination_cidr_block = var.virtual_ip
  network_interface_id   = aws_network_interface.nowhere.id

  lifecycle {
    ignore_changes = [network_interface_id]

    precondition {
      condition = alltrue([
        for each in data.aws_vpc.this.cidr_block_associations :
        cidrsubnet("${cidrhost(var.virtual_ip, 0)}/${split("/", each.cidr_block)[1]}", 0, 0) != each.cidr_block
      ])
      error_message = "virtual_ip ${var.virtual_ip} is inside the VPC's CIDR range, so a route cannot move it to another zone. Choose an address outside that range."
    }
  }
}

module "arbiter" {
  source = "../arbiter"

  name                = "${var.name}-kagemusha"
  deletion_protection = var.deletion_protection
}

module "cluster_key" {
  source = "../cluster_key"

  cluster = var.name
  name    = local.parameters.key.name
}

module "observability" {
  source = "../observability"

  cluster     = var.name
  nodes       = { for name, each in module.node : name => each.instance_id }
  hierarchies = [var.hierarchy]
  emails      = var.emails
}

# Deletion protection. These resources depend on all others, so Terraform destroys them first. If the provisioner fails,
# nothing else is destroyed.
resource "terraform_data" "protection" {
  for_each = var.nodes

  input = coalesce(each.value.deletion_protection, var.deletion_protection)

  depends_on = [
    module.node, module.arbiter, module.cluster_key, module.observability, aws_route.virtual_ip, aws_ssm_parameter.config,
    aws_iam_role_policy.snapshots, aws_iam_role_policy.backups, aws_iam_role_policy.doctor,
  ]

  provisioner "local-exec" {
    when    = destroy
    command = self.input ? "echo 'The cluster is protected against deletion. Apply deletion_protection = false first. To remove a single node, set it in the entry of that node.' && exit 1" : "exit 0"
  }
}
