"""The Docker Engine of a benchmark: the one in DOCKER_HOST, or one that is started for it (as root) and removed."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import rolecall as rc

DATA = "/usr/share/datasets/fashion-mnist"  # Debian's package dataset-fashion-mnist


def add_docker_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that apply to the engine in DOCKER_HOST."""
    parser.add_argument("--image", help="with DOCKER_HOST: an image with rolecall and torch; by default one is built")
    parser.add_argument("--mount", action="append", help=f"with DOCKER_HOST: what containers see; by default {DATA}")


@contextmanager
def provide_containers(options: argparse.Namespace) -> Iterator[rc.config.Containers]:
    """Make an engine the default of this process, and return the key `containers` of applications that run on it."""
    env = {"OMP_NUM_THREADS": "1"}
    if os.environ.get("DOCKER_HOST"):
        yield rc.config.Containers(image=options.image, mounts=options.mount or [DATA], env=env)
        return
    if os.geteuid() != 0:
        raise SystemExit("Starting a Docker Engine needs root. To use a running engine, set DOCKER_HOST.")
    sys.path.append(str(Path(__file__).parents[1]))
    from tests.docker_engines import start_engine

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the engine is removed
    with start_engine() as engine:
        os.environ["DOCKER_HOST"] = engine.host
        yield rc.config.Containers(**engine.containers, env=env)


def docker(*arguments: str) -> str:
    """Run `docker` and return what it prints."""
    return subprocess.run(["docker", *arguments], check=True, capture_output=True, text=True, timeout=60).stdout


def find_containers(pid: int) -> dict[str, str]:
    """Return the ids of the running containers of a process's run, by their nodes."""
    fields = '{{.Label "rolecall.owner"}} {{.Label "rolecall.nodes"}} {{.ID}}'
    rows = [line.split() for line in docker("ps", "--filter", "label=rolecall.nodes", "--format", fields).splitlines()]
    return {nodes: container for owner, nodes, container in rows if owner.split(":")[1] == str(pid)}


def list_resources() -> set[str]:
    """Return the ids of all containers, networks and volumes of the engine, and a manager's services and secrets."""
    kinds = [("ps", "--all"), ("network", "ls"), ("volume", "ls")]
    if docker("info", "--format", "{{.Swarm.ControlAvailable}}").strip() == "true":
        kinds += [("service", "ls"), ("secret", "ls")]
    return {f"{kind[0]} {found}" for kind in kinds for found in docker(*kind, "--quiet").split()}
