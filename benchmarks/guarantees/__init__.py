"""What the guarantees of `consensus-opt run --method` cost, and how far its common model lags."""
