"""What each `tolerance` of `controlled_streaming()` sends and costs; `plan` advises from it."""
