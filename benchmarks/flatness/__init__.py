"""Study: which measure of sharpness predicts the generalization gap."""
