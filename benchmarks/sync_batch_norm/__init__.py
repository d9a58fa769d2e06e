"""What SyncBatchNorm loses if it takes its statistics from one node."""
