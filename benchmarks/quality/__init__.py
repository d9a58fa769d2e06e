"""Whether a method reaches DDP's model, with many optimizers and numbers of workers."""
