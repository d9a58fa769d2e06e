"""Study: every method of the package on one small task."""
