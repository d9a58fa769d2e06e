"""Records, log lines and the summary of a job. No result of training depends on them."""
