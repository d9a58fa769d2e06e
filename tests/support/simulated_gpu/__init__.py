"""A simulated GPU, on which the tests run the package's CUDA branches.

`device` replaces ``torch.cuda``, with the help of `streams`, `allocator` and `caching`.
`cluster` adds NCCL and the links between nodes.
"""
