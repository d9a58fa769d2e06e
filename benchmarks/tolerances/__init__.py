"""What each `tolerance` of `controlled_streaming()` sends and costs."""
