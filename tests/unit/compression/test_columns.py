"""Column scales: the format, the plain reference, the edges of each dtype, and what they cure."""

import math
from itertools import pairwise

import pytest
import torch
from torch import Tensor, nn

from benchmarks.common.unscaled import without_column_scales
from consensus_opt import ConsensusOptimizer, Method, StackedTransport, quantized_gradients
from consensus_opt.compression.gradients import codec
from consensus_opt.compression.gradients.columns import BLOCK, Run
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.reference import Reference
from tests.unit.compression.test_codec import DTYPES, Sender, noise


def whole(size: int, columns: int) -> Sender:
    return Sender(4, Run(0, size, columns, 0, size), column_scales=True)


def unequal(size: int, columns: int, seed: int = 0) -> Tensor:
    """Return a gradient whose columns span six orders of magnitude, differently for each seed."""
    units = 10 ** (noise(columns, seed=99) + noise(columns, seed=seed) / 3)
    return noise(size, seed=seed) * units[torch.arange(size) % columns]


def test_a_run_begins_with_the_shifts_of_its_columns_and_the_top() -> None:
    flat = torch.tensor([7.0, 0, -1.75, 0, 0, 1])  # two rows; the run begins in the second column
    header, block = Sender(4, Run(1, 2, 3, 0, 6), column_scales=True).encode(flat).tolist()
    assert header[:32] == ([0x2F, 0xF0, 0x02] * 11)[:32]  # the shifts 15, 2 and 0 in turn
    assert header[32:] == [127 + 2, 0]
    assert block == [0x90] + [0] * 31 + [0x80, 0x3F]


@pytest.mark.parametrize("chunk", [3, 100])
@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("columns", [1, 9, 64, 100, 700, 1500])
def test_any_division_into_runs_gives_the_numbers_of_the_reference(
    columns: int, nodes: int, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(codec, "_CPU_ROWS", chunk)
    runs = [Run(5 + a, b - a, columns, 5, 1500) for a, b in pairwise((0, 64, 320, 1280, 1500))]
    runs = [runs[2], Run(0, 5), *runs[:2], runs[3]]
    *senders, owner = (Sender(4, *runs, column_scales=True) for _ in range(nodes + 1))
    references = Reference(5, nodes, 4, 0), Reference(1500, nodes, 4, columns)
    for step in range(3):
        own = [unequal(1505, columns, 3 * step + node) * 9**node for node in range(nodes)]
        sent = [sender.encode(flat) for sender, flat in zip(senders, own, strict=True)]
        found = owner.decode(own[0], *(sent if nodes == 2 else [owner.average(*sent)]))
        parts = zip(references, torch.stack(own).split([5, 1500], 1), strict=True)
        assert torch.equal(found, torch.cat([each.mean(rows.unbind()) for each, rows in parts]))


@pytest.mark.parametrize("lacking", [slice(None), slice(0, 1)])
def test_a_sender_that_lacks_a_large_column_does_not_spoil_the_scales_of_the_mean(
    lacking: slice,
) -> None:
    own = noise(3, 50, 64)
    own[..., 0] *= 1e4
    own[0, :, lacking] = 0
    sent = [whole(3200, 64).encode(each.view(-1)) for each in own]
    owner, mean = whole(3200, 64), own.mean(0)
    found = owner.decode(mean.view(-1), owner.average(*sent)).view_as(mean)
    assert ((found - mean).norm(dim=0) < 0.5 * mean.norm(dim=0)).all()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan])
def test_an_overflow_fills_only_its_block_and_leaves_no_trace(
    dtype: torch.dtype, bad: float
) -> None:
    sender, owner, flat = whole(640, 32), whole(640, 32), noise(640).to(dtype)
    good = sender.encode(flat)
    flat[70] = bad
    message = sender.encode(flat)
    for messages in [good, message], [owner.average(good, message, good)]:
        is_finite = sender.decode(flat, *messages).isfinite()
        assert (~is_finite).nonzero().view(-1).tolist() == [*range(64, 128)]
    flat[70] = 0
    assert (sender.send(flat) - flat).norm() < 0.2 * flat.norm()


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_largest_numbers_stay_finite_beside_smaller_senders(dtype: torch.dtype) -> None:
    largest = min(torch.finfo(dtype).max, torch.finfo(torch.float32).max)
    own = torch.full((8, 64), largest, dtype=dtype)
    own[1:] /= 4
    own[0, 1:] /= 1024
    owner = whole(64, 64)
    mean = owner.average(*(whole(64, 64).encode(each) for each in own))
    found = owner.decode(own[0], mean).double()
    torch.testing.assert_close(found, own.double().mean(0), rtol=0.3, atol=0)


@pytest.mark.parametrize("size", [2.0**-90, 2.0**100])
def test_a_loss_scale_changes_no_code_and_no_shift(size: float) -> None:
    usual, scaled = whole(640, 80), whole(640, 80)
    for seed in range(3):
        flat = unequal(640, 80, seed)
        assert torch.equal(scaled.send(flat * size), usual.send(flat) * size)


@pytest.mark.parametrize("spike", [10, 1e3, 1e30])
def test_the_residual_of_a_spike_is_gone_after_four_steps(spike: float) -> None:
    usual, spiked = whole(6400, 64), whole(6400, 64)
    spiked.send(noise(6400) * spike)
    for step in range(1, 7):
        flat = noise(6400, seed=step)
        error, worse = ((each.send(flat) - flat).norm() for each in (usual, spiked))
        assert worse < (3.7 if step <= 4 else 1.4) * error  # one level is sqrt(12) roundings


def test_a_column_whose_scale_falls_for_a_step_keeps_its_residual() -> None:
    sender, total = whole(640, 64), torch.zeros(640)
    for step in range(40):
        flat = noise(10, 64, seed=step).clamp(-1, 1) * 1.5
        flat[:, ::2] /= 4 if step % 2 else 1
        total += flat.view(-1) - sender.send(flat.view(-1))
    torch.testing.assert_close(total, sender.residual.view(-1))


def test_tiny_gradients_decode_to_normal_numbers() -> None:
    sender, flat = whole(640, 80), unequal(640, 80) * 2.0**-110
    found = sum(sender.send(flat).abs() for _ in range(3))
    assert found[found != 0].min() == codec.MIN_STEP


@pytest.mark.parametrize(
    ("like", "columns"),
    [
        (torch.empty(100, 70), 70),
        (torch.empty(100, 70).T, 70),
        (torch.empty(32, 16, 3, 3), 144),
        (torch.empty(32, 16, 3, 3, memory_format=torch.channels_last), 144),
        (torch.empty(1, 197, 768), 768),
        (torch.empty(100, 70, dtype=torch.complex64), 140),
        (torch.empty(1, 5000), 5000),
        (torch.empty(100, 4), 400),
        (torch.empty(100, 32), 32),
        (torch.empty(2000, 4), 4),
        (torch.empty(4096), 4096),
        (torch.empty(4097), 0),
        (torch.empty(5000, 1), 0),
        (torch.empty(0, 70), 0),
        (torch.empty(3, 512, 7, 7), 512 * 49),
        (torch.empty(4, 128, 15), 128 * 15),
        (torch.empty(8, 3, 32, 32), 3 * 1024),
        (torch.empty(8, 100, 70), 70),
        (torch.empty(8, 100, 70).mT, 70),
        (torch.empty(2, 4, 100, 70), 70),
        (torch.empty(4, 128, 64, 3, 3), 64 * 9),
        (torch.empty(16, 100, 70), 7000),
    ],
)
def test_columns_follow_the_memory_and_small_gradients_are_one_row(
    like: Tensor, columns: int
) -> None:
    assert Gradient.of("", like).columns == columns


def regression(
    method: Method | None, shape: tuple[int, ...], inputs: int, largest: float
) -> tuple[float, float]:
    """Return the final loss and logged error of Adam, with inputs in units up to ``largest``.

    The weight has this shape, and its dimension ``inputs`` meets them. None is DDP.
    """
    random, count = torch.Generator().manual_seed(0), shape[inputs]
    units = largest ** torch.rand(count, generator=random)
    truth = torch.randn(count, math.prod(shape) // count, generator=random) / count**0.5
    weight = nn.Parameter(torch.zeros(4, *shape))
    inner = optimizer = torch.optim.Adam([weight], lr=0.02)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(inner, 60)
    if method:
        optimizer = ConsensusOptimizer(inner, method, transport=StackedTransport(4))

    def matrices() -> Tensor:
        return weight.movedim(1 + inputs, 1).reshape(4, count, -1)

    for _ in range(60):
        x = torch.randn(4, 64, count, generator=random)
        y = x @ truth + 0.3 * torch.randn(4, 64, truth.shape[1], generator=random)
        error = x @ matrices() - y
        (weight.grad,) = torch.autograd.grad(error.square().sum(), weight)
        weight.grad.movedim(1 + inputs, -1).mul_(units)  # so one learning rate suits all inputs
        if method is None:
            weight.grad[:] = weight.grad.mean(0)
        optimizer.step()
        schedule.step()
    loss = 0.09 + (matrices()[0] - truth).square().sum(0).mean().item()
    return loss, optimizer.summary()["quantization_error"] if method else 0.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "inputs", "largest"),
    [
        ((32, 256), 1, 1e3),
        ((32, 256), 1, 1e5),
        ((1, 100), 1, 1e4),
        ((100,), 0, 1e4),
        ((300, 20), 1, 1e4),
        ((100, 4), 0, 1e4),
        ((8, 16, 3, 3), 1, 1e4),
    ],
)
def test_adam_reaches_ddps_loss_with_inputs_of_unequal_size(
    shape: tuple[int, ...], inputs: int, largest: float
) -> None:
    ddp, _ = regression(None, shape, inputs, largest)
    ours, error = regression(quantized_gradients(), shape, inputs, largest)
    with without_column_scales():
        without, lost = regression(quantized_gradients(), shape, inputs, largest)
    assert ours < 1.05 * ddp
    assert without > 1.5 * ddp
    assert error < 0.2
    assert lost > 0.5, "the logged error shows what is lost"


def stepped(method: Method, state: dict[str, object] | None = None) -> tuple[Tensor, dict]:
    x = nn.Parameter(torch.zeros(3, 10, BLOCK))
    optimizer = ConsensusOptimizer(torch.optim.SGD([x]), method, transport=StackedTransport(3))
    if state:
        optimizer.load_state_dict(state)
    x.grad = unequal(x.numel(), BLOCK).view_as(x)
    optimizer.step()
    return x.grad[0], optimizer.state_dict()


@pytest.mark.filterwarnings("error")
def test_residuals_from_a_run_without_column_scales_go_on_with_them() -> None:
    own, reference = unequal(3 * 640, BLOCK).view(3, 10, BLOCK).unbind(), Reference(640, 3, 4)
    with without_column_scales():
        mean, state = stepped(quantized_gradients())
    assert torch.equal(mean, reference.mean(own))
    scaled = Reference(640, 3, 4, BLOCK)
    scaled._residuals, scaled._of_mean = reference._residuals, reference._of_mean
    assert torch.equal(stepped(quantized_gradients(), state)[0], scaled.mean(own))
