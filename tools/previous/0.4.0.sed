# The changelog of 0.5.0 says that column_scales=False gives the gradients of 0.4.0. This turns the
# scales off in the copy of the package, so that the tests of 0.4.0 check that promise bitwise.
s/^( +self\.column_scales = )column_scales and has_column_scales\(bits\)$/\1False/

# Private names and a message's text, in jobs that many tests share.
s/\.inner\.exchange\b/._keeper.exchange/
s/('offload_optimizer'\.\*; leave) it out/\1 out/
s/\._rounds\.context\.exchange\b/._keeper.exchange/

# The simulated GPU lacks a function that a real one has.
s/^( +)"current_stream": .*/&\n\1"is_current_stream_capturing": lambda: False,/

# A private tuple has more fields.
s/for _, length in runs/for _, length, *_ in runs/
s/^        for start, length in runs:/        for start, length, *_ in runs:/

# This test expects a broadcast, so its ranks must not happen to have the same seed.
s/^    transport = MPITransport\(Recorder\(WORLD\), bucket_bytes=1000.*/&\n    torch.manual_seed(RANK)/

# Two bits are no longer refused, so these tests ask for three, and expect all allowed values.
s/bits is 2; it must be 4 or 8/bits is 3; it must be 2, 4 or 8/
s/^( +quantized_gradients)\(2\)$/\1(3)/
s/(is not one of )('4', '8')/\1'2', \2/
s/product\(KERNELS, \(4, 8\)\)/product(KERNELS, (2, 4, 8))/
