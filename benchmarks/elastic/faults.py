"""One training with seeded faults, on two to four nodes. Node 0 is never killed."""

import os
import random
import re
import signal
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.elastic.nodes import Node, Site
from benchmarks.elastic.training import BATCH, PERIOD, Training
from consensus_opt import Method, PeerError, RoundRecord

SILENCE, TIMEOUT = 1.0, 30.0
PLACES = 4
_RESOURCES = ("megabytes", "threads", "descriptors")


class Faults:
    """Does one thing after the other to the nodes of a site.

    Attributes:
        places: The number of the node in each namespace that has one.
    """

    def __init__(self, site: Site, seed: int, start: Callable[[int], int]) -> None:
        self._site, self._chance, self._start = site, random.Random(seed), start
        self.places = {place: start(place) for place in range(3)}

    def next(self, is_alone: bool) -> str:
        """Make a fault. Unless it is alone, a node is just joining, and the store stays."""
        kinds: list[Callable[[], None]] = [self.stop]
        kinds += [self.link_down] * bool(self._site.namespaces) + [self.restart_store] * is_alone
        kinds += [self.kill] * 2 * (len(self.places) > 2)
        kinds += [self.join] * 2 * (len(self.places) < PLACES)
        time.sleep(self._chance.uniform(0, 0.5))
        (fault := self._chance.choice(kinds))()
        return fault.__name__

    def kill(self) -> None:
        """Kill a node."""
        place = self._chance.choice(sorted(self.places)[1:])
        self._site.processes[self.places.pop(place)].kill()

    def join(self) -> None:
        """Start a node."""
        place = min(set(range(PLACES)) - set(self.places))
        self.places[place] = self._start(place)

    def stop(self) -> None:
        """Stop a node's process, for less or more than the others wait."""
        pid = self._site.processes[self._chance.choice(sorted(self.places.values()))].pid
        os.kill(pid, signal.SIGSTOP)
        self._pause()
        os.kill(pid, signal.SIGCONT)

    def link_down(self) -> None:
        """Cut off a node, or the store."""
        namespace = self._site.namespaces[self._chance.choice([*sorted(self.places), -1])]
        link = ["ip", "-n", namespace, "link", "set", "eth0"]
        subprocess.run([*link, "down"], check=True)
        self._pause()
        subprocess.run([*link, "up"], check=True)

    def restart_store(self) -> None:
        """Kill the store, and start an empty one."""
        self._site.store.kill()
        self._site.store.join()
        self._pause()
        self._site.start_store(3, SILENCE)

    def wait_for_all(self, step: int) -> None:
        """Wait until all nodes meet again, at this step or later."""
        now, size = time.monotonic(), len(self.places)

        def have_met() -> bool:
            rounds = self._site.events("round", now) + self._site.events("wait", now)
            met = {e["node"] for e in rounds if e["size"] == size and e["step"] >= step}
            return met >= set(self.places.values())

        self._site.wait(have_met)

    def _pause(self) -> None:
        time.sleep(self._chance.uniform(0.3, 2.5) * SILENCE)


def run(
    site: Site, count: int, steps: int, seed: int, method: Method | None = None, batch: int = BATCH
) -> dict[str, Any]:
    """Train with so many faults, spread over the first nine tenths of the steps."""
    site.start_store(3, SILENCE)
    due, made = site.folder / "due", ["start"]
    due.write_text("0")
    faults = Faults(site, seed, lambda at: site.start(_train, steps, method, batch, place=at))
    for number in range(count):
        due.write_text(str(step := int(0.9 * steps * number / (count + 8))))
        if is_alone := made[-1] != "join" or number % 2 == 0:
            faults.wait_for_all(step)
        made.append(faults.next(is_alone))
    faults.wait_for_all(0)
    due.write_text(str(steps))
    site.finish(600)
    return {"faults": dict(Counter(made[1:])), "steps": steps, **_findings(site)}


def _findings(site: Site) -> dict[str, Any]:
    bits = defaultdict(set)
    for event in site.events("round"):
        bits[event["step"]].add(event["bits"])
    first = [event for event in site.events("round") if event["node"] == 0]
    quarters = [first[len(first) * k // 4 : len(first) * (k + 1) // 4] for k in range(4)]
    logs = "".join(map(site.log, range(len(site.processes))))
    return {
        "rounds": len(bits),
        "rounds with equal bits": sum(len(each) == 1 for each in bits.values()),
        "left out": logs.count("gone on without this node"),
        "steps of all nodes": len(site.events("step")),
        "loss": site.events("loss")[0]["loss"],
        **{name: [median(e[name] for e in each) for each in quarters] for name in _RESOURCES},
    }


def _train(node: Node, steps: int, method: Method | None, batch: int) -> None:
    def tell(record: RoundRecord) -> None:
        size = training.optimizer.transport.size
        node.say("round", step=record.step, size=size, bits=training.bits(), **resources())

    training = Training(steps, node.number, method, batch, timeout=TIMEOUT, telemetry=tell)
    optimizer = training.optimizer
    try:
        for step in optimizer.steps(steps, training.scheduler):
            ahead = step - int((node.folder / "due").read_text() or 0)
            if step == steps - 1 and optimizer.mean_of(ahead >= 0):  # the faults are not over
                node.say("wait", step=step, size=optimizer.transport.size)
                time.sleep(0.1)
                continue
            training.step(max(0, ahead - PERIOD) / 1000)  # or few faults would meet a round
            node.say("step")
        training.report_loss(node)
    except PeerError as error:
        if "ended" not in str(error):  # a busy host may get a node left out of the last round
            raise


def resources() -> dict[str, float]:
    """Return what this process holds."""
    status = dict(re.findall(r"(\w+):\s+(\d+)", Path("/proc/self/status").read_text()))
    return {
        "megabytes": int(status["VmRSS"]) / 1024,
        "peak": int(status["VmHWM"]) / 1024,
        "threads": int(status["Threads"]),
        "descriptors": len(os.listdir("/proc/self/fd")),
    }
