"""The secret that the store and the nodes of a job share. Only keys derived from it are used."""

import hmac
import os
import secrets
from contextlib import suppress
from functools import partial
from pathlib import Path

SECRET = "CONSENSUS_OPT_SECRET"
"""The environment variable that takes the place of the file."""
FILE = "~/.config/consensus-opt/secret"
_SHORTEST = 16
REMEDY = (
    f"Copy {FILE} from the store's host with 'scp -p', or set {SECRET} to its content. If the "
    "store is another user's, start your own on another port"
)


class SecretError(ValueError):
    """This process has no usable secret, or another one than its store."""


def source() -> str:
    """Return where this process takes the secret from."""
    return SECRET if SECRET in os.environ else os.path.expanduser(FILE)


def create() -> None:
    """Write a new secret to the private file, unless there is one; it outlasts the store."""
    if SECRET in os.environ:
        return
    path = Path(source())
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        private = partial(os.open, mode=0o600)
        with suppress(FileExistsError), open(path, "x", opener=private) as file:
            file.write(secrets.token_hex(32))
    except OSError as error:
        raise SecretError(
            f"the job's secret cannot be written to {path} ({error.strerror}); give the store and "
            f"all nodes one in {SECRET}, such as the output of 'openssl rand -hex 32'"
        ) from None


def key(purpose: str) -> bytes:
    """Return the key for one purpose, which reveals neither the secret nor any other key."""
    value = (os.environb[SECRET.encode()] if SECRET in os.environ else _read_file()).strip()
    if len(value) < _SHORTEST:
        raise SecretError(
            f"the secret in {source()} has {len(value)} characters, and needs at least "
            f"{_SHORTEST}; put the output of 'openssl rand -hex 32' there, for the store and all "
            "nodes"
        )
    return hmac.digest(value, purpose.encode(), "sha256")


def _read_file() -> bytes:
    path = Path(source())
    try:
        value, mode = path.read_bytes(), path.stat().st_mode & 0o777
    except OSError as error:
        raise SecretError(
            f"the job's secret is missing: {SECRET} is not set, and {path} cannot be read "
            f"({error.strerror}). {REMEDY}"
        ) from None
    if mode & 0o077:
        raise SecretError(
            f"the job's secret in {path} has mode {mode:o}, and must be private; write "
            f"chmod 600 {path}, or set {SECRET}"
        )
    return value
