# The arbiter, which casts the third vote from outside the nodes. It stores one small record per hierarchy, which is
# updated only by conditional writes. The records contain no secrets. They must never be restored from a backup or an
# older version, because that would undo a vote.

resource "aws_dynamodb_table" "this" {
  # checkov:skip=CKV_AWS_28:Restoring a record from a backup would undo a vote.
  # checkov:skip=CKV_AWS_119:The records are not secret, and a customer-managed key would make voting depend on KMS.
  count = var.kind == "dynamodb" ? 1 : 0

  name                        = var.name
  billing_mode                = "PAY_PER_REQUEST"
  hash_key                    = "id"
  deletion_protection_enabled = var.deletion_protection

  attribute {
    name = "id"
    type = "S"
  }
}

resource "aws_s3_bucket" "this" {
  # checkov:skip=CKV_AWS_21:Restoring an older version of a record would undo a vote.
  # checkov:skip=CKV_AWS_18:The nodes log their own votes (kage events).
  # checkov:skip=CKV_AWS_144:An asynchronous replica in another region would act as a second arbiter.
  # checkov:skip=CKV_AWS_145:The records are not secret, and a customer-managed key would make voting depend on KMS.
  # checkov:skip=CKV2_AWS_61:No lifecycle rule is needed, because each hierarchy has one record that is overwritten in place.
  # checkov:skip=CKV2_AWS_62:No component needs a notification when a vote is written.
  count = var.kind == "s3" ? 1 : 0

  bucket        = var.name
  force_destroy = !var.deletion_protection
}

resource "aws_s3_bucket_public_access_block" "this" {
  count = length(aws_s3_bucket.this)

  bucket                  = aws_s3_bucket.this[count.index].id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_bucket_policy" "this" {
  count = length(aws_s3_bucket.this)

  bucket = aws_s3_bucket.this[count.index].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Sid       = "OnlyOverTls"
      Effect    = "Deny"
      Principal = "*"
      Action    = "s3:*"
      Resource  = [aws_s3_bucket.this[count.index].arn, "${aws_s3_bucket.this[count.index].arn}/*"]
      Condition = { Bool = { "aws:SecureTransport" = "false" } }
    }]
  })
}
