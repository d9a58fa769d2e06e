"""What the guarantees of `consensus-opt run --method` cost."""
