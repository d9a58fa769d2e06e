"""The ``consensus-opt`` command: starts, plans and reports a run, and checks a cluster.

A usage error is reported in one line, with exit status 2.
"""

from collections.abc import Sequence

import click

from consensus_opt.cli import doctor, units
from consensus_opt.cli.cluster_commands import show_check, show_plan, verify
from consensus_opt.cli.report.command import show_report
from consensus_opt.prefix.command import run
from consensus_opt.version import __version__
lazy from consensus_opt.elastic import secret, store


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; return the exit status."""
    try:
        return int(command.main(arguments, "consensus-opt", standalone_mode=False) or 0)
    except click.Abort:
        return 130
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx else "consensus-opt"
        message = f"{error.format_message().rstrip('.')}. Write {path} --help for what is allowed."
    except (ValueError, TypeError) as error:
        message = str(error)
    click.echo(f"consensus-opt: {' '.join(message.split())}", err=True)
    return 2


@click.group(
    commands=[run, show_check, show_plan, show_report, verify],
    no_args_is_help=False,
    context_settings={"show_default": True},
)
@click.version_option(__version__, message="consensus-opt %(version)s")
@click.option("--local_rank", hidden=True, expose_value=False)  # the deepspeed launcher adds it
def command() -> None:
    """Train one PyTorch model on several nodes without a fast network.

    The nodes send quantized gradients, or take local steps under consensus control.

    On a new cluster, use the commands in this order: doctor, check, verify, run, report. Each has
    its own --help.
    """


@command.command("store", short_help="Serve the rendezvous store of an elastic job.")
@click.argument("address", default="127.0.0.1:29511")
@click.option("--nodes", type=click.IntRange(1), default=1, help="Nodes to wait for.")
@click.option("--silence", type=units.duration, default="5s", help="Heartbeat timeout of a node.")
def serve_store(address: str, nodes: int, silence: float) -> None:
    """Serve the rendezvous store for the nodes of one elastic job.

    It listens on ADDRESS alone, 127.0.0.1:29511 if none is given. It admits only nodes with the
    secret in CONSENSUS_OPT_SECRET, or else in ~/.config/consensus-opt/secret, which it creates.
    """

    def announce(bound: store.Address) -> None:
        click.echo(
            f"start each node with CONSENSUS_OPT_STORE={bound}\n"
            f"each node needs the same secret as this store, which has it in {secret.source()}"
        )

    store.serve(store.Address.parse(address), store.Settings(nodes, silence), announce)


@command.command("doctor", short_help="Show which backends and kernels work on this node.")
@click.option("--timeout", type=units.duration, default="60s", help="Time limit for each import.")
def show_doctor(timeout: float) -> int:
    """Show which backends and kernels work here, and how to install the others.

    Only torch is required. The exit status is 1 if something that is installed does not load.
    """
    broken = False
    for package, state, details in doctor.examine(timeout):
        click.echo(f"{package:<11} {state:<8} {details}")
        broken |= state == "broken"
    return int(broken)
