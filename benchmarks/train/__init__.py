"""What checks on real ranks share: joining them under any launcher, and a training loop."""
