# The consumers of the cluster: one app instance per zone behind an internal load balancer, and a client instance for
# manual tests.

locals {
  hosts = { "app-a" = "a", "app-c" = "c", "client" = "a" }
  app   = { for name, zone in local.hosts : name => zone if name != "client" }

  arm        = module.cluster.architecture == "arm64"
  node_files = "${path.module}/../modules/node/files"
}

resource "aws_iam_role" "host" {
  name_prefix = "${var.name}-host-"
  description = "App instances and the client: shells by Session Manager, and nothing else"
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRole"
      Principal = { Service = "ec2.amazonaws.com" }
    }]
  })
}

resource "aws_iam_role_policy" "host" {
  # checkov:skip=CKV_AWS_355:These actions do not support resource-level permissions, and are the minimum that Session Manager needs.
  # checkov:skip=CKV_AWS_290:These actions do not support resource-level permissions, and affect only the instance's own sessions.
  name = "session-manager"
  role = aws_iam_role.host.id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect = "Allow"
      Action = [
        "ssm:UpdateInstanceInformation",
        "ssmmessages:CreateControlChannel",
        "ssmmessages:CreateDataChannel",
        "ssmmessages:OpenControlChannel",
        "ssmmessages:OpenDataChannel",
      ]
      Resource = ["*"]
    }]
  })
}

resource "aws_iam_instance_profile" "host" {
  name_prefix = "${var.name}-host-"
  role        = aws_iam_role.host.name
}

resource "aws_instance" "host" {
  # checkov:skip=CKV_AWS_126:Detailed EC2 monitoring costs extra, and the lab's app instances do not need it.
  for_each = local.hosts

  ami                    = module.cluster.image_id
  instance_type          = local.arm ? "t4g.micro" : "t3.micro"
  subnet_id              = module.network.subnet_ids["app-${each.value}"]
  vpc_security_group_ids = [aws_security_group.app.id]
  iam_instance_profile   = aws_iam_instance_profile.host.name
  ebs_optimized          = true
  tags                   = { Name = "${var.name}-${each.key}" }

  user_data_base64 = base64gzip(join("\n", ["#cloud-config", yamlencode({
    hostname = each.key
    write_files = concat([
      { path = "/usr/local/bin/app", permissions = "0755", content = file("${path.module}/files/app.py") },
      { path = "/etc/systemd/system/app.service", permissions = "0644", content = <<-EOT
        [Unit]
        Description=Writes into the groupware's database for whoever asks
        After=network-online.target
        Wants=network-online.target
        [Service]
        ExecStart=/usr/local/bin/app ${local.ports.app} ${cidrhost(var.virtual_ip, 0)} ${local.ports.cyde}
        DynamicUser=yes
        Restart=always
        [Install]
        WantedBy=multi-user.target
      EOT
      },
      {
        path        = "/usr/local/sbin/kagemusha-first-boot"
        permissions = "0755"
        content     = file("${local.node_files}/kagemusha_first_boot.py")
      },
      { path = "/etc/kagemusha/first-boot.json", permissions = "0644", content = jsonencode({
        region    = var.region
        domain    = data.aws_partition.current.dns_suffix
        ssm_agent = var.ssm_agent
      }) },
      {
        path        = "/usr/local/share/keyrings/amazon-ssm-agent.gpg"
        permissions = "0644"
        encoding    = "b64"
        content     = filebase64("${local.node_files}/amazon-ssm-agent.gpg")
      },
      ], [
      for unit, content in local.nfs_units : { path = "/etc/systemd/system/${unit}", permissions = "0644", content = content }
      if local.nfs && contains(keys(local.app), each.key)
    ])
    runcmd = concat(
      [["/usr/local/sbin/kagemusha-first-boot", "shells"]], # The next command runs even if this one fails.
      contains(keys(local.app), each.key) ? [["systemctl", "enable", "--now", "app.service"]] : [],
      [for command in local.nfs_commands : command if local.nfs && contains(keys(local.app), each.key)]
    )
  })]))

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  root_block_device {
    encrypted   = true
    volume_type = "gp3"
    volume_size = 8
  }

  lifecycle {
    ignore_changes = [ami, instance_type, user_data_base64] # As for the nodes, these apply only at creation.
  }
}

resource "aws_lb" "app" {
  # checkov:skip=CKV_AWS_91:The lab needs no access logs, and their bucket would have to be emptied before a destroy.
  # checkov:skip=CKV2_AWS_20:The load balancer only forwards TCP, and is reachable only from within the VPC.
  # checkov:skip=CKV_AWS_150:This is a lab, so destroy must be able to remove everything.
  name                             = "${var.name}-app"
  internal                         = true
  load_balancer_type               = "network"
  security_groups                  = [aws_security_group.load_balancer.id]
  subnets                          = [for zone in keys(local.zones) : module.network.subnet_ids["app-${zone}"]]
  enable_cross_zone_load_balancing = true
}

resource "aws_lb_target_group" "app" {
  name     = "${var.name}-app"
  port     = local.ports.app
  protocol = "TCP"
  vpc_id   = module.network.vpc_id

  # The app responds with 200 only while the database behind the virtual IP is available.
  health_check {
    protocol            = "HTTP"
    path                = "/"
    interval            = 10
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }
}

resource "aws_lb_target_group_attachment" "app" {
  for_each = local.app

  target_group_arn = aws_lb_target_group.app.arn
  target_id        = aws_instance.host[each.key].id
}

resource "aws_lb_listener" "app" {
  load_balancer_arn = aws_lb.app.arn
  port              = local.ports.web
  protocol          = "TCP"

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.app.arn
  }
}
