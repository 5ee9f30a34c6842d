mock_provider "aws" {
  mock_resource "aws_s3_bucket" {
    defaults = { arn = "arn:aws:s3:::test-votes" }
  }
}

variables {
  name = "test-votes"
}

run "dynamodb_arbiter_creates_protected_table" {
  assert {
    condition     = output.table == tomap({ kind = "dynamodb", table = "test-votes" })
    error_message = "The output for [arbiter] must name the table."
  }
  assert {
    condition     = aws_dynamodb_table.this[0].hash_key == "id" && aws_dynamodb_table.this[0].range_key == null && length(aws_s3_bucket.this) == 0
    error_message = "The table must have the partition key id and no sort key, and no bucket may be created."
  }
  assert {
    condition     = aws_dynamodb_table.this[0].deletion_protection_enabled
    error_message = "The table must have deletion protection by default."
  }
}

run "s3_arbiter_creates_private_bucket" {
  variables {
    kind                = "s3"
    deletion_protection = false
  }
  assert {
    condition     = output.table == tomap({ kind = "s3", bucket = "test-votes" }) && length(aws_dynamodb_table.this) == 0
    error_message = "The output for [arbiter] must name the bucket, and no table may be created."
  }
  assert {
    condition     = aws_s3_bucket_public_access_block.this[0].restrict_public_buckets && aws_s3_bucket_public_access_block.this[0].block_public_policy
    error_message = "The bucket must block public access."
  }
  assert {
    condition     = jsondecode(aws_s3_bucket_policy.this[0].policy).Statement[0].Condition.Bool["aws:SecureTransport"] == "false"
    error_message = "The bucket must deny requests without TLS."
  }
  assert {
    condition     = aws_s3_bucket.this[0].force_destroy
    error_message = "Without deletion protection, destroy must delete the bucket together with its objects."
  }
}

run "unknown_kind_is_rejected" {
  command = plan
  variables {
    kind = "etcd"
  }
  expect_failures = [var.kind]
}

run "invalid_name_is_rejected" {
  command = plan
  variables {
    name = "Votes_"
  }
  expect_failures = [var.name]
}
