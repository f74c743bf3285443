"""The audit log of a node or a run: one line of JSON for everything that others have had done, or were refused.

Each line has `time` (UTC), `node` and `event`, and who, what and why under names of their own. Events are `begin` and
`end` (of a life of the node), `join` and `leave` (of another node), `deny`, `deploy`, `finish`, `assign`, `start`,
`pause`, `resume`, `stop`, `relate`, `add_contacts`, `call`, `move`, `receive_code`, `load_code` and `withdraw_code`.
A `command` says who has sent one to the address of a node. Arguments, secrets and keys are in no line.
"""

from __future__ import annotations

import json
import logging
import os
import queue
import stat
import threading
from pathlib import Path
from typing import Any

from rolecall.core.errors import ConfigError
from rolecall.runtime.hosting.context import audit_line, facts_of

logger = logging.getLogger(__name__)

WAITING_LINES = 100_000


def log_event(node: str, event: str, what: dict[str, Any]) -> None:
    """Show an event in the log of the process, except for calls: `rolecall top` makes some every second."""
    if event not in ("begin", "end", "call", "command"):
        facts = ", ".join(f"{name}: {value}" for name, value in facts_of(what).items())
        logger.log(logging.WARNING if event == "deny" else logging.INFO, "%s: %s (%s)", node, event, facts)


class Audit:
    """An audit log, appended to a file that only its owner can read. Opening it blocks; `write` is safe anywhere.

    Raises:
        ConfigError: the file cannot be opened.
    """

    def __init__(self, path: Path, node: str) -> None:
        self.path, self._node = path, node
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        except OSError as error:
            raise ConfigError(str(path), f"the audit log cannot be written ({error.strerror})") from None
        mode = os.fstat(self._file).st_mode
        if os.name == "posix" and stat.S_ISREG(mode) and mode & 0o077:  # it was there already
            logger.warning("%s: other users can access this audit log. Run chmod 600 on it", path)
        self._lines: queue.Queue[str | None] = queue.Queue(WAITING_LINES)
        self._lost = 0
        self._thread = threading.Thread(target=self._keep, name=f"audit of {node}", daemon=True)
        self._thread.start()

    def write(self, event: str, **what: Any) -> None:
        """Queue a line for writing; never blocks."""
        try:
            self._lines.put_nowait(audit_line(self._node, event, facts_of(what)))
        except queue.Full:
            self._lost += 1

    def close(self) -> None:
        """Write the queued lines and close the file; blocks."""
        self._lines.put(None)
        self._thread.join()
        os.close(self._file)

    def _keep(self) -> None:
        said = False
        while (line := self._lines.get()) is not None:
            lost, self._lost = self._lost, 0
            if lost:
                line += json.dumps({"node": self._node, "event": "lines lost", "count": lost}) + "\n"
            try:
                _write_all(self._file, line.encode())
            except OSError as error:
                if not said:
                    said = True
                    logger.error("%s: the audit log cannot be written: %s", self.path, error.strerror)


def _write_all(file: int, content: bytes) -> None:
    while content:
        content = content[os.write(file, content) :]
