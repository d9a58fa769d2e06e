"""Study: the time to the loss that DDP reaches, behind slow and fast networks."""
