"""The options of `rolecall node` that set the site's policy."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Annotated

import typer

from rolecall.core.errors import ConfigError
from rolecall.core.site_policy import SitePolicy

Private = Annotated[
    bool,
    typer.Option(
        "--private",
        help="Let only roles' messages and metrics leave this machine. Logs, prints and the text of errors stay, and "
        "snapshots are kept in --save-dir.",
    ),
]
NamedData = Annotated[
    list[str] | None,
    typer.Option(
        "--data",
        metavar="NAME=PATH",
        help="A file or directory that applications ask for by name; repeatable. They can then read no other path.",
    ),
]
MinSecureSum = Annotated[
    int | None,
    typer.Option(
        "--min-secure-sum",
        metavar="N",
        min=2,
        help="Send updates only in a secure sum of at least N clients. Implies --private.",
    ),
]
MinNoise = Annotated[
    float | None,
    typer.Option(
        "--min-noise",
        metavar="MULTIPLIER",
        help="Send updates only under LocalDP with at least this noise multiplier. Implies --private.",
    ),
]


def make_site_policy(
    private: bool, data: list[str] | None, min_secure_sum: int | None, min_noise: float | None
) -> SitePolicy:
    """Check the options, and return the policy."""
    if min_noise is not None and not 0 < min_noise < math.inf:
        raise ConfigError("--min-noise", f"{min_noise:g} is not a positive number", hint="Pass one such as 1.0")
    return SitePolicy(
        is_site=True,
        is_private=private or min_secure_sum is not None or min_noise is not None,  # or snapshots would bypass them
        data=parse_named_data(data),
        min_secure_sum=min_secure_sum,
        min_noise=min_noise,
    )


def parse_named_data(pairs: list[str] | None) -> dict[str, str]:
    """Return the absolute paths of `--data`, by name."""
    paths: dict[str, str] = {}
    for pair in pairs or ():
        name, _, text = pair.partition("=")
        if not text or not re.fullmatch(r"[\w-]+", name):
            hint = "Use letters, digits, _ and - in the name, as in patients=/srv/patients.csv"
            raise ConfigError("--data", f"{pair!r} is not of the form NAME=PATH", hint=hint)
        if name in paths:
            raise ConfigError("--data", f"the name {name!r} is given twice", hint="Give each path its own name")
        path = Path(text).expanduser().absolute()
        if not path.exists():
            raise ConfigError(f"--data {name}", f"{path} does not exist", hint="Pass a file or a directory")
        paths[name] = str(path)
    return paths
