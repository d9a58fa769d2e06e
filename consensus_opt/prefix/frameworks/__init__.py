"""Follows the loops and the checkpoints of Trainer, Accelerate and Lightning.

Trainer and Lightning know the length of training, and bring all ranks to each evaluation, to each
save and to the end of the loop. So the workers' mean can be taken at those points. In all three
frameworks, ``worker_files.py`` saves a file for each worker beside the framework's checkpoint.

If one of our classes has given the framework's object a job (``prefix/switch.py``), the patches
serve that job. Otherwise they serve the job of the process.
"""
