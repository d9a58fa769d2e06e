"""Study: sharded replicas against whole ones."""
