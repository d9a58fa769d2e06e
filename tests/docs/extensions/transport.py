"""A transport of your own. Its workers are threads, so one breakpoint shows all of them."""

import threading
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, MixingMatrix, Transport, gossip_sgd
from consensus_opt.transports import Pending, all_reduce_bytes
from consensus_opt.transports.point_to_point import mix
from consensus_opt.transports.transport import Done, terms


class ThreadTransport(Transport):
    """Workers are threads; each puts its tensor into a list that all of them read."""

    def __init__(self, rank: int, shared: list[Tensor], barrier: threading.Barrier) -> None:
        super().__init__()
        self.rank, self.size = rank, len(shared)
        self._shared, self._barrier = shared, barrier

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        self.bytes_sent += all_reduce_bytes(flat, self.size)
        out.copy_(self._of_all(flat).mean(0))
        return Done()

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        self.bytes_sent += len(mixing.sends(self.rank)) * flat.nbytes
        rows, own = self._of_all(flat), terms(mixing, self.rank)
        mix(flat, own, [rows[peer] for peer, _ in own.peers], out)
        return Done()

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        flat.copy_(self._of_all(flat)[source])

    def gather(self, values: Tensor) -> Tensor:
        return self._of_all(values.cpu())

    def _of_all(self, own: Tensor) -> Tensor:
        self._shared[self.rank] = own
        self._barrier.wait()  # all have written
        rows = torch.stack(self._shared)
        self._barrier.wait()  # all have read
        return rows


def train(transport: Transport) -> Tensor:
    model = nn.Linear(8, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, gossip_sgd("ring"), transport=transport)
    for _ in range(20):
        x = torch.randn(16, 8)
        optimizer.zero_grad()
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
    optimizer.synchronize()
    return model.weight.detach()


shared, barrier = [torch.empty(0)] * 4, threading.Barrier(4, timeout=60)
with ThreadPoolExecutor(4) as pool:
    weights = list(pool.map(train, [ThreadTransport(rank, shared, barrier) for rank in range(4)]))
assert all(torch.equal(weight, weights[0]) for weight in weights)
