"""One random training, each call of it held to the oracle."""

import copy
import io
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ExponentialLR

from consensus_opt import ConsensusOptimizer, JsonLines, RoundRecord, StackedTransport
from tests.fuzz.cases import Case, Spec
from tests.fuzz.oracle import (
    LOCAL,
    Values,
    Workers,
    along,
    matrices,
    moved,
    next_due,
    real_rows,
    state_matrices,
    value,
)
from tests.fuzz.record import RecordOracle
from tests.support.problems import same


class Odd(nn.Module):
    """The parameters of a case, and buffers of floats and integers."""

    def __init__(self, case: Case) -> None:
        super().__init__()
        made: list[nn.Parameter] = []
        for seed, spec in enumerate(case.specs):
            made.append(spec.make(case.n, seed, made))
        self.weights = nn.ParameterList(made)
        self.register_buffer("mean", torch.arange(3.0 * case.n).view(case.n, 3))
        self.register_buffer("count", torch.arange(case.n))


class Run:
    """A training, and beside it the workers of the oracle."""

    has_rounds = True
    """If not, a record is of a step, and the mean model is no copy whose changes are undone."""

    def __init__(self, case: Case, log: Path) -> None:
        self.case, self.n, self.method = case, case.n, case.method
        self.model = Odd(case)
        self.records: list[RoundRecord] = []
        self.sinks = [self.records.append, JsonLines(log)]
        self.optimizer = self._wrap(case.make(list(self.model.weights)), case.broadcast)
        self.oracle = RecordOracle(case)
        self.workers = Workers(self.n, case.make, self.optimizer.param_groups)
        if case.broadcast:
            self._check_broadcast()
        self.schedulers = self._schedulers() if case.scheduled else []
        self.clock = self.exchanges = self.bytes = 0
        self.began, self.due = 0, self._after(0)
        # As in the optimizer: what has moved since the last round, and what was added.
        self.lately: set[int] = set()
        self.added: list[int] = []
        self.spreads, self.period_lr = case.broadcast, self.lr

    def call(self, name: str, argument: Any) -> None:
        """Make one call, and compare what it did."""
        calls: dict[str, Callable[[Any], None]] = {
            "step": self._step,
            "amp": self._amp,
            "zero_grad": self._zero_grad,
            "averaged": self._averaged,
            "synchronize": self._synchronize,
            "distance": self._distance,
            "save and load": self._save_and_load,
            "add": self._add,
            "freeze": self._freeze,
            "lr": self._set_lr,
            "edit": self._edit,
            "new memory": self._new_memory,
            "transport": self._new_transport,
        }
        calls[name](argument)
        assert self.optimizer.clock == self.clock
        assert self.optimizer.rounds == (len(self.records) if self.has_rounds else 0)
        assert self.method.overlap or self.optimizer.bytes_sent == self.bytes
        assert self.model.get_buffer("count").tolist() == list(range(self.n))

    def _wrap(self, inner: torch.optim.Optimizer, broadcast: bool) -> ConsensusOptimizer:
        return ConsensusOptimizer(
            inner,
            self.method,
            model=self.model,
            transport=StackedTransport(self.n),
            total_steps=self.case.total,
            broadcast=broadcast,
            telemetry=self.sinks,
        )

    def _schedulers(self) -> list[Any]:
        return [ExponentialLR(o, 0.8) for o in (self.optimizer, *self.workers.optimizers)]

    def _check_broadcast(self) -> None:
        for p in [*self.parameters, self.model.get_buffer("mean")]:
            assert same(p, p[:1].expand_as(p))
        with torch.no_grad():
            self.model.get_buffer("count").copy_(torch.arange(self.n))

    @property
    def parameters(self) -> list[nn.Parameter]:
        return self.workers.stacked

    @property
    def lr(self) -> float:
        return max(float(group["lr"]) for group in self.optimizer.param_groups)

    def _after(self, step: int, lr: float | None = None) -> int:
        return next_due(self.method.timing, step, lr or self.lr, self.case.total)

    def _trainable(self) -> list[int]:
        return [i for i, p in enumerate(self.parameters) if p.requires_grad]

    def _moving(self) -> list[int]:
        return [i for i, p in enumerate(self.parameters) if p.requires_grad or p.grad is not None]

    # ------------------------------------------------------------------ a step

    def _backward(self, wanted: str, scale: float = 1.0) -> None:
        for i in self._trainable():
            if wanted == "some" and i % 2:
                continue
            p = self.parameters[i]
            generator = torch.Generator().manual_seed(1000 * self.clock + i)
            kind = torch.complex128 if p.is_complex() else torch.float64
            g = (torch.randn(p.shape, generator=generator, dtype=kind) * scale).to(p.dtype)
            (p * g.conj()).sum().real.backward()

    def _step(self, wanted: str) -> None:
        if wanted != "stale":
            self.optimizer.zero_grad()
        for _ in range({"none": 0, "stale": 0, "twice": 2}.get(wanted, 1)):
            self._backward(wanted)
        self._take_step()

    def _amp(self, overflow: bool) -> None:
        """As GradScaler does it, with a factor of 4."""
        self.optimizer.zero_grad()
        self._backward("all", torch.inf if overflow else 4.0)
        self.optimizer.grad_scale = torch.tensor(4.0)
        self.optimizer.found_inf = torch.tensor(float(overflow))
        self._take_step(4.0, overflow)
        del self.optimizer.grad_scale, self.optimizer.found_inf
        if overflow:
            self.optimizer.zero_grad()

    def _take_step(self, scale: float = 1.0, skip: bool = False) -> None:
        self.oracle.measure(self.parameters, scale)
        self.workers.take_gradients(scale)
        before = self._start()
        count, sent, lr = len(self.records), self.optimizer.bytes_sent, self.lr
        if self.method.timing.uses_lr:  # a rate that has risen since brings the round nearer
            self.due = min(self.due, self._after(self.began))
        self.optimizer.step()
        assert self.optimizer.step_applied is not skip
        self.clock += 1
        due = self.n > 1 and self.clock >= self.due
        faster = max(1.0, self.period_lr / lr) if due else 1.0
        self.period_lr = lr if due else self.period_lr
        self.lately.update(self._moving())
        assert len(self.records) - count == int(due)
        record = self.records[-1] if due else None
        expected: Values | None
        if self.method.mix_first:
            expected = self._start() if record is None else self._round(record, lr)
            expected = self._local_after(expected, skip)
        else:
            if not skip:
                self._local_step()
            expected = self._start(LOCAL)
            if record is not None:
                expected = self._round(record, lr, LOCAL)
        if record is not None:
            self.bytes += self.optimizer.bytes_sent - sent
        if self.method.state == "quasi_global" and self.n > 1 and not skip and expected:
            expected |= self._momentum(before, expected, faster)
        self._compare(expected)
        self.workers.follow(self.optimizer)
        for scheduler in self.schedulers:
            scheduler.step()
        for bare in self.workers.optimizers:
            lrs = [group["lr"] for group in self.optimizer.param_groups]
            assert [group["lr"] for group in bare.param_groups] == lrs

    def _local_step(self) -> None:
        self.workers.step()

    def _start(self, roundings: float = 0.0) -> Values:
        """What the oracle's workers hold now."""
        values: Values = {}
        for i in range(len(self.parameters)):
            values[i] = value(self.workers.rows(i), roundings)
            for name, rows in self.workers.state_rows(i).items():
                values[i, name] = value(rows, roundings)
        return values

    def _local_after(self, mixed: Values | None, skip: bool) -> Values | None:
        """A local step from where a round, which came first, has led."""
        for key, each in (mixed or {}).items():
            i, name = (key, None) if isinstance(key, int) else key
            like = self.workers.rows(i) if name is None else self.workers.state_rows(i)[name]
            self.workers.put(i, each.as_tensor(like), name)
        if not skip:
            self._local_step()
        if mixed is None:
            return None
        worst = [float(e.error.max()) for e in mixed.values() if e.error.numel()]
        values = self._start(LOCAL)
        # Through Adam's quotient an error of the moments grows by lr / eps.
        return {
            key: each.widened(1.0, 40 * max(worst, default=0.0)) for key, each in values.items()
        }

    def _round(self, record: RoundRecord, lr: float, roundings: float = 0.0) -> Values | None:
        """What a round makes of what the oracle's workers hold; None where rounding decides."""
        values, trainable = self._start(roundings), sorted({*self._trainable(), *self.lately})
        for i in self.added:
            values[i] = values[i].of_first()
        self.added = []
        alone = self._alone(trainable)
        self.lately = set(self._moving() if self.method.mix_first else ())
        exchanges = matrices(self.method, self.n, self.exchanges, record.exchanges)
        assert (record.step, record.round) == (self.clock, len(self.records))
        travelling = {k for k in values if not isinstance(k, int) and k[0] in trainable}
        if self.method.state != "average":
            travelling = set()
        self.oracle.check(record, lr, exchanges, values, [*alone, *travelling])
        mixed = dict(values)
        if record.exchanges:
            plain = state_matrices(self.method, self.n, self.exchanges, record.exchanges)
            for key in [*trainable, *travelling]:
                for weights in plain if key in travelling else exchanges:
                    mixed[key] = mixed[key].times(weights)
        centres = [mixed[i] for i in alone]
        starts = [values[i] for i in alone]
        self.oracle.check_distances(record, centres, starts, [self.parameters[i] for i in alone])
        self.exchanges += record.exchanges
        self.began, self.due = self.clock, self._after(self.clock, lr)
        if record.exchanges and (record.pull, record.push) != (1.0, 0.0):
            after = moved(starts, centres, record.pull, record.push)
            if after is None:
                return None
            mixed |= dict(zip(alone, after, strict=True))
            mixed |= {i: self._like(i, mixed) for i in trainable if i not in alone}
        return mixed

    def _alone(self, indices: list[int]) -> list[int]:
        """Leave out what lies in the memory of an earlier parameter."""
        places = [
            (p.data_ptr(), i if p.numel() == 0 else None) for i, p in enumerate(self.parameters)
        ]
        seen = [places[i] for i in indices]
        return [i for n, i in enumerate(indices) if places[i] not in seen[:n]]

    def _like(self, index: int, mixed: Values) -> Any:
        """What has become of the parameter in whose memory this one lies."""
        place = self.parameters[index].data_ptr()
        first = next(i for i, p in enumerate(self.parameters) if p.data_ptr() == place)
        return mixed[first]

    def _momentum(self, before: Values, after: Values, faster: float) -> Values:
        """Momentum that followed the parameters through step and round."""
        name = "momentum_buffer"
        groups = {id(p): group for group in self.optimizer.param_groups for p in group["params"]}
        return {
            (i, name): along(before[i], before.get((i, name)), after[i], groups[id(p)], faster)
            for i, p in enumerate(self.parameters)
            if (i, name) in after
        }

    def _compare(self, expected: Values | None) -> None:
        for i, p in enumerate(self.parameters):
            if expected is None:
                assert not real_rows(p).isnan().any()
                continue
            expected[i].assert_equals(p, f"parameter {i}")
            for name in self.workers.state_rows(i):
                held = self.optimizer.state[p][name]
                expected[i, name].assert_equals(held, f"{name} of parameter {i}")

    # ------------------------------------------------------------------ collective calls

    def _averaged_now(self) -> list[int]:
        """What is trained, or differs between workers."""
        differs = {i for i, p in enumerate(self.parameters) if not same(p, p[:1].expand_as(p))}
        return sorted({*self._trainable(), *self.lately, *(differs if self.n > 1 else ())})

    def _check_mean(self, before: list[Tensor], indices: list[int]) -> None:
        for i, (p, old) in enumerate(zip(self.parameters, before, strict=True)):
            if i in indices:
                value(old).times(_all(self.n)).assert_equals(p, f"mean of parameter {i}")
            else:
                assert same(p, old)
        rows = torch.arange(3.0 * self.n).view(self.n, 3)
        if not self.case.broadcast:
            assert torch.allclose(self.model.get_buffer("mean"), rows.mean(0).expand_as(rows))

    def _averaged(self, _: None) -> None:
        before, indices = self._bits(), self._averaged_now()
        buffer = self.model.get_buffer("mean").clone()
        with self.optimizer.averaged():
            self._check_mean(before, indices)
            with torch.no_grad():
                for tensor in [self.parameters[i] for i in indices if self.has_rounds]:
                    tensor.zero_()
                for tensor in self.model.buffers():
                    tensor.add_(1)
        assert same(self._bits(), before)
        assert same(self.model.get_buffer("mean"), buffer)

    def _synchronize(self, _: None) -> None:
        before, indices = self._bits(), self._averaged_now()
        buffer = self.model.get_buffer("mean").clone()
        self.optimizer.synchronize()
        self._check_mean(before, indices)
        self.model.get_buffer("mean").copy_(buffer)
        self.workers.follow(self.optimizer)

    def _distance(self, _: None) -> None:
        indices = self._averaged_now()
        each = self.optimizer.consensus_distances()
        assert set(each) == {f"weights.{i}" for i in self._alone(indices)}
        rows = [(p, real_rows(p)) for p in (self.parameters[i] for i in self._alone(indices))]
        for (p, x), found in zip(rows, each.values(), strict=True):
            exact = float((x - x.mean(0)).square().sum(1).mean().sqrt())
            noise = 4 * torch.finfo(p.dtype).eps * float(x.norm())
            assert found == pytest.approx(exact, rel=1e-4, abs=noise)
        whole = sum(found**2 for found in each.values()) ** 0.5
        assert self.optimizer.consensus_distance() == pytest.approx(whole, rel=1e-12)

    # ------------------------------------------------------------------ between steps

    def _bits(self) -> list[Tensor]:
        return [p.detach().clone() for p in self.parameters]

    def _zero_grad(self, to_none: bool) -> None:
        self.optimizer.zero_grad(set_to_none=to_none)
        if to_none:
            assert all(p.grad is None for p in self.parameters)

    def _save_and_load(self, how: str) -> None:
        before, state = self._bits(), self.optimizer.state_dict()
        file = io.BytesIO()
        torch.save(state, file)
        file.seek(0)
        saved = torch.load(file, weights_only=True)
        if how == "same":
            self.optimizer.load_state_dict(saved)
        elif how == "new":
            groups = [{"params": group["params"]} for group in self.optimizer.param_groups]
            self.optimizer = self._wrap(self.case.make(groups), broadcast=False)
            self.optimizer.load_state_dict(saved)
        elif how == "pickle":
            self._go_on_with(*pickle.loads(pickle.dumps((self.model, self.optimizer))))
            self.optimizer.connect(StackedTransport(self.n))
        else:
            self._go_on_with(*copy.deepcopy((self.model, self.optimizer)))
        if how != "same":
            self.schedulers, self.bytes = [], 0  # bytes are a process's own
            self.added, self.spreads = [], self.spreads and how != "new"
        if how in ("same", "new"):
            self.workers.reload()  # torch casts some of the state
        self._check_loaded(self.optimizer.state_dict()["consensus"], saved["consensus"])
        assert same(self._bits(), before)

    def _check_loaded(self, loaded: dict[str, Any], saved: dict[str, Any]) -> None:
        start = saved["travelling"] or saved  # a round in flight is planned again from its start
        history = saved["history"]
        if not any(history["compressed"]):  # compressors without buffers are made anew
            history = history | {"compressed": []}
        assert same(loaded, saved | {"memory": start["memory"], "history": history})

    def _go_on_with(self, model: Odd, optimizer: ConsensusOptimizer) -> None:
        self.model, self.optimizer = model, optimizer
        self.workers.replace(list(model.weights))
        self.optimizer._worker.monitor.sinks = tuple(self.sinks)  # telemetry is not copied

    def _add(self, spec: Spec) -> None:
        p = spec.make(self.n, 100 + len(self.parameters), [])
        self.model.weights.append(p)
        self.optimizer.add_param_group({"params": [p]})
        self.workers.add(p)
        self.added += [len(self.parameters) - 1] if self.spreads else []

    def _freeze(self, index: int) -> None:
        p = self.parameters[index % len(self.parameters)]
        if not self.workers.is_shared(p):
            p.requires_grad_(not p.requires_grad)

    def _set_lr(self, lr: float) -> None:
        for optimizer in (self.optimizer, *self.workers.optimizers):
            for group in optimizer.param_groups:
                group["lr"] = lr

    def _edit(self, index: int) -> None:
        p = self.parameters[index % len(self.parameters)]
        with torch.no_grad():
            p.add_(torch.linspace(0, 1, self.n, dtype=p.dtype).view(-1, *[1] * (p.dim() - 1)))
        self.workers.follow(self.optimizer)

    def _new_memory(self, index: int) -> None:
        p = self.parameters[index % len(self.parameters)]
        p.data = p.data.clone()
        self.workers.part(index % len(self.parameters))

    def _new_transport(self, _: None) -> None:
        self.optimizer.connect(StackedTransport(self.n))


def _all(n: int) -> Any:
    return torch.full((n, n), 1 / n, dtype=torch.float64).numpy()
