"""The command ``report``."""

from pathlib import Path

import click

from consensus_opt.checkpoint.files import replacing
from consensus_opt.cli.report import files, run, text

_FORMATS = ".png", ".svg", ".pdf"


@click.command("report", short_help="Summarize the records of a run, and say what to change.")
@click.argument("records", nargs=-1, required=True)
@click.option("-o", "--out", default="report.png", help="File of the picture: .png, .svg or .pdf.")
def show_report(records: tuple[str, ...], out: str) -> None:
    """Show a run's distance, bytes, waiting and straggler, and what to change.

    RECORDS are the files that consensus-opt run --records or telemetry=JsonLines(...) has written,
    of one or several ranks. You can also give their folder, or a pattern. The run may still be
    going.
    """
    path = Path(out).expanduser()
    if path.suffix.lower() not in _FORMATS:
        raise click.UsageError(f"--out is {out!r}; it must end in .png, .svg or .pdf.")
    found, notes = files.read_all(records)
    joined = run.join(found)
    click.echo(f"{text.report(joined, notes)}\n")
    click.echo(f"Picture:   {_save_picture(joined, path)}")


def _save_picture(joined: run.Run, path: Path) -> str:
    try:
        from consensus_opt.cli.report import picture
    except ImportError as error:
        return f"None ({error}). To get one: pip install matplotlib"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path.resolve()) as file:
            picture.draw(joined).savefig(file, format=path.suffix[1:], dpi=100)
    except OSError as error:
        raise ValueError(
            f"cannot write the picture to {path} ({error}); give --out a path that you can write"
        ) from error
    return str(path)
