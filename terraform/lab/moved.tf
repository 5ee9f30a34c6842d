# Resource addresses in the states of labs that were created before the cluster module existed.

moved {
  from = module.node
  to   = module.cluster.module.node
}

moved {
  from = module.arbiter
  to   = module.cluster.module.arbiter
}

moved {
  from = module.cluster_key
  to   = module.cluster.module.cluster_key
}

moved {
  from = module.observability
  to   = module.cluster.module.observability
}

moved {
  from = aws_ssm_parameter.config
  to   = module.cluster.aws_ssm_parameter.config
}

moved {
  from = aws_security_group.nodes
  to   = module.cluster.aws_security_group.nodes
}

moved {
  from = module.network.aws_route.virtual_ip["a"]
  to   = module.cluster.aws_route.virtual_ip["a"]
}

moved {
  from = module.network.aws_route.virtual_ip["c"]
  to   = module.cluster.aws_route.virtual_ip["c"]
}
