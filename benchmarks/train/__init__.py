"""The trainer of real ranks, for every launcher and engine."""
