"""What column scales do for quantized gradients, and what they cost."""
