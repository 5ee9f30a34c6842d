# The security groups of the app instances and the load balancer. The rules are inline, so the next apply removes any
# rule that was added by hand. No rule admits traffic from 0.0.0.0/0: shell access uses Session Manager, which needs no
# inbound port.

locals {
  app_ranges = [for each in local.zones : each.app]
  clients    = concat(local.app_ranges, var.on_premises_ranges)
  # Port 80 is for Debian's signed packages, and port 443 for the AWS APIs and Session Manager.
  outward = { http = 80, https = 443 }
  ports   = { cyde = 3770, nfs = 2049, app = 8080, web = 80 }
  # The ports behind the virtual IP, keyed by the description of their rule.
  service_ports = merge({ "The virtual IP" = local.ports.cyde }, local.nfs ? { "NFS at the virtual IP" = local.ports.nfs } : {})
}

resource "aws_security_group" "app" {
  name        = "${var.name}-app"
  description = "App instances and the client"
  vpc_id      = module.network.vpc_id
  tags        = { Name = "${var.name}-app" }

  ingress {
    description     = "The load balancer, its health checks too"
    protocol        = "tcp"
    from_port       = local.ports.app
    to_port         = local.ports.app
    security_groups = [aws_security_group.load_balancer.id]
  }

  dynamic "egress" {
    for_each = local.service_ports

    content {
      description = egress.key
      protocol    = "tcp"
      from_port   = egress.value
      to_port     = egress.value
      cidr_blocks = [var.virtual_ip]
    }
  }
  dynamic "egress" {
    for_each = local.outward

    content {
      description = "Packages, AWS and the load balancer, by ${egress.key}"
      protocol    = "tcp"
      from_port   = egress.value
      to_port     = egress.value
      cidr_blocks = ["0.0.0.0/0"]
    }
  }
}

resource "aws_security_group" "load_balancer" {
  # checkov:skip=CKV_AWS_260:The group admits only the app subnets and on-premises ranges, which checkov cannot evaluate.
  name        = "${var.name}-load-balancer"
  description = "Clients of the app"
  vpc_id      = module.network.vpc_id
  tags        = { Name = "${var.name}-load-balancer", "kagemusha:nfs" = "true" }

  lifecycle {
    # Only a new lab gets this tag, which records the default of `nfs`. The other groups cannot carry it, because their
    # rules depend on it.
    ignore_changes = [tags["kagemusha:nfs"]]
  }

  ingress {
    description = "Clients of the app"
    protocol    = "tcp"
    from_port   = local.ports.web
    to_port     = local.ports.web
    cidr_blocks = local.clients
  }

  egress {
    description = "App instances"
    protocol    = "tcp"
    from_port   = local.ports.app
    to_port     = local.ports.app
    cidr_blocks = local.app_ranges
  }
}
