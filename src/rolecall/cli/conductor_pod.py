"""The program of the conductor's pod on Kubernetes: `python -m rolecall.cli.conductor_pod VERSION`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from rolecall import __version__
from rolecall.core.errors import MissingDependency


def main(version: str) -> int | str:
    """Return the exit code, or why this image cannot serve a submitter, which reads that from the pod's log."""
    if version != __version__:
        return f"this image has rolecall {__version__}, and the run needs {version}"
    try:
        import rolecall.engines.launchers.kubernetes.api  # noqa: F401
    except MissingDependency as error:
        return str(error)
    from rolecall.cli.pod_session import PodSession
    from rolecall.engines.launchers.kubernetes.protocol import RUNS_DIR, SECRET_DIR, SECRET_KEY

    try:
        session = PodSession(Path(RUNS_DIR, os.environ["ROLECALL_JOB"]), Path(SECRET_DIR, SECRET_KEY).read_bytes())
    except OSError as error:
        return f"{error}. The volume of `runs_claim` has to be writable for the `user` under `containers:`"
    return session.run()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
