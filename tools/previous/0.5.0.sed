# The private table of the Triton kernels has one more column.
s/_runs\.entries = \[(\(0, start, 100, row, row, row, 0, 0, 0)\)\]/_runs.entries[0] = \1, 0)/

# The simulated ZeRO 2 lacks an attribute that the real one has.
s/^    params_already_reduced: Any = None$/&\n    use_grad_accum_attribute = False/

# The private loader of the CPU kernels has moved.
s/^(from consensus_opt\.transports)\.compressors import _cpu$/\1 import _cpu/
