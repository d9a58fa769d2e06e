"""What streamed methods add to a round; ``docs/design.md`` walks through one of their steps."""
