# The private table of the Triton kernels has one more column.
s/_runs\.entries = \[(\(0, start, 100, row, row, row, 0, 0, 0)\)\]/_runs.entries[0] = \1, 0)/

# The simulated ZeRO 2 lacks an attribute that the real one has.
s/^    params_already_reduced: Any = None$/&\n    use_grad_accum_attribute = False/

# The private loader of the CPU kernels has moved.
s/^(from consensus_opt\.transports)\.compressors import _cpu$/\1 import _cpu/

# Two bits are no longer refused, so these tests ask for three, and expect all allowed values.
s/bits is 2; it must be 4 or 8/bits is 3; it must be 2, 4 or 8/
s/^( +quantized_gradients)\(2\)$/\1(3)/
s/(is not one of )('4', '8')/\1'2', \2/
s/product\(KERNELS, \(4, 8\)\)/product(KERNELS, (2, 4, 8))/
s/only gradients in 4 bits take/only gradients in 2 or 4 bits take/
