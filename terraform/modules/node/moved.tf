# Resource addresses in Terraform states that an earlier release has stored.

moved {
  from = aws_iam_role.this
  to   = aws_iam_role.this[0]
}

moved {
  from = aws_iam_role_policy.agent
  to   = aws_iam_role_policy.agent[0]
}

moved {
  from = aws_iam_role_policy.first_boot
  to   = aws_iam_role_policy.first_boot[0]
}

moved {
  from = aws_iam_role_policy.first_key
  to   = aws_iam_role_policy.first_key[0]
}

moved {
  from = aws_iam_role_policy.session_manager
  to   = aws_iam_role_policy.session_manager[0]
}

moved {
  from = aws_iam_instance_profile.this
  to   = aws_iam_instance_profile.this[0]
}

moved {
  from = aws_ebs_volume.data
  to   = aws_ebs_volume.data[0]
}

moved {
  from = aws_volume_attachment.data
  to   = aws_volume_attachment.data[0]
}
