"""Three ranks whose libraries use different instructions and numbers of threads."""

import os

_SETTINGS = [
    {"OMP_NUM_THREADS": "1"},
    {
        "OMP_NUM_THREADS": "2",
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_CBWR": "COMPATIBLE",
        "ONEDNN_MAX_CPU_ISA": "AVX2",
    },
    {"OMP_NUM_THREADS": "1", "CONSENSUS_OPT_KERNELS": "0", "MKL_CBWR": "COMPATIBLE"},
]


def main() -> None:
    rank = int(os.environ["RANK"])
    os.environ.update(_SETTINGS[rank], OMP_WAIT_POLICY="passive")  # torch reads them on import
    import warnings
    from functools import partial

    import torch
    import torch.distributed as dist

    from consensus_opt import ConsensusOptimizer
    from consensus_opt.integrations.torch_distributed import TorchTransport
    from tests.support.low_rank import Run, assert_one_reference, low_rank

    warnings.filterwarnings("error", ".*references")
    torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    assert rank != 1 or torch.backends.cpu.get_cpu_capability() == "DEFAULT"
    dist.init_process_group("gloo")
    shapes = (256, 700), (300,), (256, 700), (64, 8, 3, 3)
    pair = dist.new_group([0, 1])
    for group in [None, pair] if rank < 2 else [None]:
        wrap = partial(ConsensusOptimizer, transport=TorchTransport(group))
        run = Run(low_rank(share=0.25), (wrap, rank), shapes).train(8, rank=40)
        assert_one_reference(run.optimizer, group)
    print("one reference")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
