"""What the conductor's pod and its clients agree on.

The pod listens on its loopback interface, which clients reach by port forwarding, and admits those that know the
run's secret.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from rolecall.core.records import Record
from rolecall.wire.transport.identity import proof_of

CONTROL_PORT: Final = 4000
"""The control service, from when the workers have joined until the run ends."""
TRANSFER_PORT: Final = 4001
"""The HTTP server for inputs, records and results, as long as the pod lives."""
SECRET_DIR: Final = "/etc/rolecall"
SECRET_KEY: Final = "secret"
RUNS_DIR: Final = "/runs"

REQUEST_FILE: Final = "request.safetensors"
"""The last input to be uploaded; it starts the run."""
OUTCOME_FILE: Final = "outcome.safetensors"
FILE_NAME: Final = re.compile(r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,199}\Z")
PIECE_BYTES: Final = 8 << 20
SILENCE_S: Final = 900.0
"""How long the pod and its submitter wait for each other."""

JobPhase: TypeAlias = Literal["waiting", "starting", "running", "ended"]


class RemoteFile(msgspec.Struct, frozen=True):
    """A file in the pod's run directory. `identity` changes when it is replaced, but not when it grows."""

    name: Annotated[str, msgspec.Meta(pattern=FILE_NAME.pattern)]
    size: Annotated[int, msgspec.Meta(ge=0)]
    identity: str


class JobRecords(msgspec.Struct, frozen=True):
    """The pod's next records, and the position after them. The phase is "ended" only if none follow."""

    phase: JobPhase
    records: list[Record]
    position: int


def authorization(secret: bytes) -> str:
    """Return the HTTP header that admits a client. It does not reveal the secret of the control service."""
    return f"Bearer {proof_of(secret, 'transfer').hex()}"
