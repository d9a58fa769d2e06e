"""Two nodes of two ranks under each launcher, with a node as one worker."""
