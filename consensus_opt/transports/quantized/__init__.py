"""The exchange of quantized gradients between nodes whose workers stay identical."""
