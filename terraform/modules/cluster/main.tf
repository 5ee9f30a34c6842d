# A cluster in a VPC that is there: its nodes, the routes to its virtual IP, its arbiter, its key and its alarms.

locals {
  names = sort(keys(var.nodes))
  files = { config = "cluster.toml", key = "cluster.key" }
  # By its name, not by a resource: cluster.toml names the instances' volumes, whose roles name the parameters.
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
  # A node's image follows its processor.
  types = { for name, each in terraform_data.instance_type : name => each.input }
  architectures = {
    for type, each in data.aws_ec2_instance_type.node : type => one(setintersection(each.supported_architectures, ["x86_64", "arm64"]))
  }
  images   = { for type in keys(local.architectures) : type => coalesce(local.image_id, try(data.aws_ami.debian[type].id, null)) }
  image_id = nonsensitive(var.image_id) # no secret, though aws_ssm_parameter, where many get it from, says so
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

# What a node got last, when it was made or by its own entry: a change for all nodes at once would restart them together.
resource "terraform_data" "instance_type" {
  for_each = var.nodes

  input            = coalesce(each.value.instance_type, var.instance_type)
  triggers_replace = each.value.instance_type

  lifecycle {
    ignore_changes = [input]

    precondition {
      condition     = data.aws_subnet.node["${each.key}-0"].availability_zone == data.aws_subnet.node["${each.key}-1"].availability_zone
      error_message = "The subnets of ${each.key} are in two zones; an instance, and so both of its interfaces, are in one."
    }
  }
}

check "instance_types" {
  assert {
    condition = alltrue([
      for name, each in var.nodes : each.instance_type != null || terraform_data.instance_type[name].input == var.instance_type
    ])
    error_message = "The nodes that there are keep their instance type: with ${var.instance_type} they would restart together. Give one after another, the standby first, an instance_type of its own in `nodes`."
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
  folders                       = [var.data.mount_point]
  iam_role_path                 = var.iam_role_path
  iam_role_permissions_boundary = var.iam_role_permissions_boundary
  iam_instance_profile          = var.iam_instance_profile
}

# Nobody's: the routes have to lead somewhere before there is a node that serves.
resource "aws_network_interface" "nowhere" {
  description     = "${var.name}: where clients of the virtual IP are led until a node serves them"
  subnet_id       = var.nodes[local.names[0]].subnet_ids[0]
  security_groups = [aws_security_group.nodes.id]
  tags            = { Name = "${var.name}-nowhere" }
}

# The agents move these at every failover: Terraform makes them once, and removes them at the end.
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
      error_message = "virtual_ip ${var.virtual_ip} lies within the VPC, where no route can lead it to another zone: take an address outside of it."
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

# Each depends on everything, so it goes first: where it can't, nothing else changes.
resource "terraform_data" "protection" {
  for_each = var.nodes

  input = coalesce(each.value.deletion_protection, var.deletion_protection)

  depends_on = [
    module.node, module.arbiter, module.cluster_key, module.observability, aws_route.virtual_ip, aws_ssm_parameter.config,
    aws_iam_role_policy.snapshots,
  ]

  provisioner "local-exec" {
    when    = destroy
    command = self.input ? "echo 'The cluster is protected: apply deletion_protection = false first, for one node in its entry of nodes.' && exit 1" : "exit 0"
  }
}
