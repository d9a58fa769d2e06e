"""Applications that others wrote, unedited under `consensus-opt run --method`."""
