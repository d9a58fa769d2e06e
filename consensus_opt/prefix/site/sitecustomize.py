"""``consensus-opt run`` puts this folder on ``PYTHONPATH``, so Python runs this file at its start.

Any Python may run it, also Python 2 or one without the package. It imports the package only when a
process prepares to train: at its first optimizer or process group, or with DeepSpeed or Horovod.
"""

# mypy: allow-untyped-defs, allow-untyped-calls
import functools
import os
import sys
from importlib import import_module

_HERE = os.path.dirname(os.path.abspath(__file__))


def _start():
    """Install the package's patches and return True, or say that this Python lacks it."""
    try:
        patches = import_module("consensus_opt.prefix.patches")
    except ImportError as error:
        effect = "--method has no effect" if "method=" in _OPTIONS else "Nothing is quantized"
        text = "consensus_opt: {} in {} ({}); install consensus-opt there.\n"
        sys.stderr.write(text.format(effect, sys.executable, error))
        return False
    patches.start(_OPTIONS)
    return True


def _start_before(owner, name, then=lambda: None):
    """Wrap a function of torch, so that the patches are installed before it runs."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*args, **kwargs):
        has_started = _start()
        original(*args, **kwargs)
        if has_started:
            then()

    setattr(owner, name, call)


def _watch_machines():
    import_module("consensus_opt.backends.lifelines").watch_default_group()


def _hook_imports():
    """Let the libraries that train start the package, now or when they are imported."""
    try:
        from wrapt import register_post_import_hook as hook
    except ImportError:  # then the package is missing too, which matters only beside torch
        if import_module("importlib.util").find_spec("torch"):
            _start()
        return
    hook(lambda optim: _start_before(optim.Optimizer, "__init__"), "torch.optim")
    hook(
        lambda c10d: _start_before(c10d, "_update_default_pg", then=_watch_machines),
        "torch.distributed.distributed_c10d",
    )
    hook(lambda _: _start(), "deepspeed")
    hook(lambda _: _start(), "horovod.torch")


def _select_interfaces():
    """Give gloo the interfaces of the launching node, if this node has them and selects none."""
    names = os.environ.get("PYTHON_CONSENSUS_OPT_IFNAME", "").replace("+", ",")
    if names and "GLOO_SOCKET_IFNAME" not in os.environ:
        from socket import if_nameindex

        if set(names.split(",")) <= {name for _, name in if_nameindex()}:
            os.environ["GLOO_SOCKET_IFNAME"] = names


def _run_next_sitecustomize():
    """Remove this folder from the path, and import the ``sitecustomize`` that it hides, if any."""
    sys.path[:] = [path for path in sys.path if os.path.abspath(path) != _HERE]
    own = sys.modules.pop(__name__)
    try:
        import_module(__name__)
    except ImportError as error:
        sys.modules[__name__] = own
        if getattr(error, "name", __name__) != __name__:
            raise


_OPTIONS = os.environ.get("PYTHON_CONSENSUS_OPT", "")
if _OPTIONS and sys.version_info >= (3, 10):
    _start = functools.cache(_start)
    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")  # a launcher may not have passed it on
    _select_interfaces()
    _hook_imports()
_run_next_sitecustomize()
