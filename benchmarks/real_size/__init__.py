"""ResNet-50 and ViT-B/16 at their real size: accuracy, and whole jobs by the clock."""
