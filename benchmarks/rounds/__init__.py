"""Study: the time, bytes and memory of one round."""
