"""What the studies share: data, models, launchers, kept runs and the report."""
