"""Study: every launcher trains the same model."""
