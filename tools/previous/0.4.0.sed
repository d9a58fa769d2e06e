# The changelog of 0.5.0 says that column_scales=False gives the gradients of 0.4.0. This turns the
# scales off in the copy of the package, so that the tests of 0.4.0 check that promise bitwise.
s/^( +self\.column_scales = )column_scales and bits == 4$/\1False/

# A private name and a message's text, in a job of DeepSpeed that many tests share.
s/\.inner\.exchange\b/._keeper.exchange/
s/('offload_optimizer'\.\*; leave) it out/\1 out/
