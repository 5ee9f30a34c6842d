# A VPC that spans several availability zones. Each zone has a public subnet with its own NAT gateway, so that a zone
# failure does not cut off outbound access in the other zones. Each zone also has an app subnet, whose route table
# directs the virtual IP to the active node, and one subnet for each of a node's two interfaces.

data "aws_region" "current" {}

locals {
  subnets = merge([
    for key, each in var.zones : {
      "public-${key}"      = { zone = each.zone, range = each.public }
      "app-${key}"         = { zone = each.zone, range = each.app }
      "cluster-${key}"     = { zone = each.zone, range = each.cluster }
      "replication-${key}" = { zone = each.zone, range = each.replication }
    }
  ]...)
}

resource "aws_vpc" "this" {
  # checkov:skip=CKV2_AWS_11:Flow logs are billed by volume and add nothing to the agents' own reports. Add an aws_flow_log if you must keep them.
  cidr_block           = var.vpc_range
  enable_dns_support   = true
  enable_dns_hostnames = true
  tags                 = { Name = var.name }
}

# The default group allows all traffic between its members. Adopting it without rules closes it.
resource "aws_default_security_group" "closed" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = "${var.name}-closed" }
}

resource "aws_subnet" "this" {
  for_each = local.subnets

  vpc_id                  = aws_vpc.this.id
  availability_zone       = each.value.zone
  cidr_block              = each.value.range
  map_public_ip_on_launch = false
  tags                    = { Name = "${var.name}-${each.key}" }
}

resource "aws_internet_gateway" "this" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = var.name }
}

resource "aws_eip" "nat" {
  for_each = var.zones

  domain = "vpc"
  tags   = { Name = "${var.name}-nat-${each.key}" }
}

resource "aws_nat_gateway" "this" {
  for_each = var.zones

  allocation_id = aws_eip.nat[each.key].id
  subnet_id     = aws_subnet.this["public-${each.key}"].id
  tags          = { Name = "${var.name}-${each.key}" }
  depends_on    = [aws_internet_gateway.this]
}
