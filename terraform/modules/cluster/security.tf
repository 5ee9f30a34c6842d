# The nodes' security group. The rules are inline, so the next apply removes any rule that was added by hand. No rule
# admits traffic from 0.0.0.0/0: shell access uses Session Manager, which needs no inbound port.

locals {
  ports = { comm = 7400, mirror = 10809 }
  # Port 80 is for the distribution's signed packages, and port 443 for the AWS APIs and Session Manager.
  outward = { http = 80, https = 443 }
  between = merge({
    Heartbeats = { protocol = "udp", port = local.ports.comm }
    Messages   = { protocol = "tcp", port = local.ports.comm }
  }, local.has_mirror ? { "The mirror" = { protocol = "tcp", port = local.ports.mirror } } : {})
  proxy_port = try([tonumber(regex(":([0-9]+)/?$", var.proxy.url)[0])], [])
}

resource "aws_security_group" "nodes" {
  name        = "${var.name}-nodes"
  description = "Between the nodes, and from the clients of the virtual IP"
  vpc_id      = var.vpc_id
  tags = {
    Name                                = "${var.name}-nodes"
    "kagemusha:replication-path"        = "replication"
    "kagemusha:preset"                  = "conservative"
    "kagemusha:address-waits-for-route" = "false"
    "kagemusha:mirror"                  = tostring(local.has_mirror)
  }

  lifecycle {
    # Only a new cluster gets these tags. They record whether it has a mirror, and the defaults at its creation, so that a
    # later default does not change the cluster.toml of an existing cluster.
    ignore_changes = [
      tags["kagemusha:replication-path"], tags["kagemusha:preset"], tags["kagemusha:address-waits-for-route"],
      tags["kagemusha:mirror"],
    ]
  }

  dynamic "ingress" {
    for_each = local.between

    content {
      description = ingress.key
      protocol    = ingress.value.protocol
      from_port   = ingress.value.port
      to_port     = ingress.value.port
      self        = true
    }
  }
  # Clients are admitted by CIDR range, because a security group reference does not match packets that are routed to the
  # virtual IP.
  dynamic "ingress" {
    for_each = var.client_ports

    content {
      description = "Clients of the virtual IP"
      protocol    = "tcp"
      from_port   = ingress.value
      to_port     = ingress.value
      cidr_blocks = var.client_ranges
    }
  }

  dynamic "egress" {
    for_each = local.between

    content {
      description = egress.key
      protocol    = egress.value.protocol
      from_port   = egress.value.port
      to_port     = egress.value.port
      self        = true
    }
  }
  # A new owner has never tracked the connections of the previous one, so its tickle ACKs count as outbound connections.
  dynamic "egress" {
    for_each = var.client_source_ports == null || length(var.client_ranges) == 0 ? [] : [var.client_source_ports]

    content {
      description = "Tickle ACKs to the clients of the virtual IP"
      protocol    = "tcp"
      from_port   = egress.value.from
      to_port     = egress.value.to
      cidr_blocks = var.client_ranges
    }
  }
  dynamic "egress" {
    for_each = merge(local.outward, { for port in local.proxy_port : "the proxy" => port if !contains(values(local.outward), port) })

    content {
      description = "Packages and AWS, by ${egress.key}"
      protocol    = "tcp"
      from_port   = egress.value
      to_port     = egress.value
      cidr_blocks = ["0.0.0.0/0"]
    }
  }
}
