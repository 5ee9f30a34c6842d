"""External arbiters that cast a tie-breaking quorum vote.

An arbiter stores one record per hierarchy in DynamoDB or S3, and updates it only by compare-and-swap.

Start at `contract`, and then read `conditional`, which implements it for both stores.
"""
