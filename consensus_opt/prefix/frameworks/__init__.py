"""Follows the loops and the checkpoints of Trainer, Accelerate and Lightning.

Trainer and Lightning know the length of training, and bring all ranks to each evaluation, to each
save and to the end of the loop. All three get the files of ``worker_files.py`` beside their own.
Each patch serves the job that one of our classes has (``prefix/switch.py``), or else the process's.
"""
