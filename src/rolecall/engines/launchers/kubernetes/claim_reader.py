"""The entry point of the pod that serves a run directory from a volume claim to `rolecall fetch`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from rolecall.engines.launchers.kubernetes.protocol import RUNS_DIR, SECRET_DIR, SECRET_KEY
from rolecall.engines.launchers.kubernetes.transfer_server import TransferServer

_IDLE_S: Final = 120.0
"""After this long without a request, the command is assumed to have been killed."""


def serve_run(name: str) -> None:
    """Serve the directory of a run's last conductor, which includes the metrics of those before it."""
    newest = max(Path(RUNS_DIR, name).glob("*/run.json"), key=lambda file: file.stat().st_mtime_ns, default=None)
    server = TransferServer(Path(SECRET_DIR, SECRET_KEY).read_bytes(), newest.parent if newest else None)
    with server.serve():
        while server.silent_s < _IDLE_S and not server.released.wait(1):
            pass


if __name__ == "__main__":
    serve_run(sys.argv[1])
