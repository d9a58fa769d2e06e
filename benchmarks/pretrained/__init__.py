"""Pretrained models, fine-tuned through the examples under Horovod, MPI and DeepSpeed."""
