"""The family of architectures whose workers average by all-reduce."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import rolecall as rc
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.copies import with_own_copies
from rolecall.architectures.base.collectives.gradients import CommonStepping
from rolecall.architectures.base.collectives.parts import make_dense_codec
from rolecall.architectures.base.families.elements import refuse_personal_layers
from rolecall.architectures.base.families.peers import PEERS, Related, connect_peers, finish_peers
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable
from rolecall.learn import ServerOptimizer
from rolecall.learn.codecs import Codec


class GroupCodec(Configurable):
    """The keywords that compress an elastic all-reduce."""

    upload: Codec | str | None = rc.option(
        None, 'a dense codec for both directions of the all-reduce, such as `"half"`'
    )
    codec: Codec | str | None = rc.option(None, "another name for `upload`")


class OuterOptimizer(Configurable):
    """The keyword of architectures in which all workers hold the same model after each round."""

    optimizer: ServerOptimizer | str | None = rc.option(
        None, "a server optimizer, such as `FedAvgM()`, that every worker applies to the result of a round"
    )


def refer_to_codec(build: Build) -> dict[str, rc.ElementSpec]:
    """Return the element for `upload` or `codec`, if the architecture takes them."""
    if "codec" not in build.defaults:
        return {}
    if build["upload"] is not None and build["codec"] is not None:
        raise ConfigError(build.name, "codec= is another name for upload=", hint="Give only `upload`")
    name = "codec" if build["upload"] is None else "upload"
    make_dense_codec(build[name], name)  # fail before the run
    return {"codec": rc.ElementSpec(factory=make_dense_codec, options={"given": build.refer(name)[name]})}


def connect_groups(
    build: Build, related: Related | None = None, elements: Mapping[str, rc.ElementSpec] | None = None, **arguments: Any
) -> rc.App:
    """Like `connect_peers`, with the codec and the outer optimizer; by default all workers are `members`."""
    if "local_steps" not in build.defaults and build["trainer"] is None:
        refuse_personal_layers(build, "prsgd")
    elements = {**refer_to_codec(build), **(elements or {})}
    if (optimizer := build.get("optimizer")) is not None:
        elements["outer_optimizer"] = with_own_copies(rc.ElementSpec(value=optimizer))
    if optimizer is not None or ("optimizer" in build.defaults and build["transforms"]):
        arguments["extensions"] = [CommonStepping]
    return connect_peers(build, related or {"worker": {"members": "node*/worker"}}, elements, **arguments)


def assemble_groups(build: Build, **arguments: Any) -> rc.App:
    """Return the finished application of `connect_groups`."""
    return finish_peers(build, connect_groups(build, **arguments))


NO_RULE = {"rule": "an all-reduce computes a mean, and no node receives whole updates. Use fedavg or dpsgd"}
NO_COMMON_MODEL = {"optimizer": "its workers do not all start a round from the same model. Use prsgd"}
NO_CODEC = dict.fromkeys(
    ("upload", "download"), "its all-reduce passes on partial sums, which every hop would round again. Use prsgd or rna"
)
NO_LOCAL_STEPS = {
    **dict.fromkeys(("epochs", "local_steps"), "all workers take each step together. Use prsgd for local steps"),
    "keep_optimizer": "a round is one step, so the optimizer always keeps its state. Remove it",
}
GROUPS = PEERS.variant("groups", assemble_groups, refuses={**NO_RULE, "optimizer": None})
