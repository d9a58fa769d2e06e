"""Under ``consensus-opt run``, the names of streaming select ``low_rank_gradients()``.

Both methods serve a slow link. But low-rank gradients keep the workers identical, so an unedited
script has a single model to evaluate and save.
"""

from consensus_opt.compression.parameters import model_compressor
from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.methods.recipes import low_rank_gradients


def in_place_of_streaming(method: Method) -> Method:
    """Return low-rank gradients with the budget of a method that streams among all workers.

    Any other method is returned as it is.
    """
    if not method.adds_differences or method.pushes or method.topology is not None:
        return method
    control = method.steering
    if control is None or model_compressor(method.compress) is None:
        return low_rank_gradients()  # control sends fewer bytes than such messages take
    # Low-rank gradients have no counterpart of min_share, and a byte limit without that floor may
    # cost accuracy.
    max_bytes = None if control.min_share else control.max_bytes
    return low_rank_gradients(tolerance=control.tolerance, share=control.share, max_bytes=max_bytes)


def notice_of_choice(named: Method) -> str:
    """Return the line that says which method stands in for the named streaming method."""
    return (
        f"{as_call(named)} selects {as_call(in_place_of_streaming(named))} here, which keeps the "
        "workers identical. To stream, wrap your optimizer in ConsensusOptimizer."
    )


def notice_of_obstacle(named: Method, obstacle: str) -> str:
    """Return the line that says why a job streams all the same."""
    return (
        f"{as_call(named)} takes local steps, because low-rank gradients cannot serve {obstacle}."
    )
