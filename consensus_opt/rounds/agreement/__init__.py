"""Checks that the ranks make the same collective call, with the same method and parameters."""
