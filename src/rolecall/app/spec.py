"""An application as a value: nodes, roles, relationships, start calls, and when the run ends.

The structs mirror the application file key by key (`RoleSpec.class_` is the key `class`). Texts may refer to
parameters (`${rounds}`), and options may hold values that differ from node to node (`$ordinal`, `{$random: ...}`);
`expand` replaces both. The second part of an `Annotated` type is how error messages describe the value.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec import UNSET, Struct, UnsetType, field

from rolecall.app.topologies import describe_graph
from rolecall.core.deprecation import warn_deprecated
from rolecall.core.errors import ConfigError

if TYPE_CHECKING:
    ClassRef: TypeAlias = str | type[Any]
    FactoryRef: TypeAlias = str | Callable[..., Any]
    NodeText: TypeAlias = str
else:  # msgspec, which decodes a `RoleSpec` that another node sends, has no type for classes and callables
    NodeText = Any  # until `expand` has replaced values such as {$cycle: [edge, phone]}
    ClassRef = Annotated[Any, "a class", "It is written module:ClassName"]
    FactoryRef = Annotated[Any, "a callable", "It is written module:name, or the name it was registered under"]

OnFailure: TypeAlias = Literal["fail", "continue", "resign", "rerun", "reassign"]
Options: TypeAlias = Mapping[str, Any]


class NodeSpec(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A node of an application.

    - `device`, `network`: profiles that the engine `sim` models; `network` also serves `App.emulate_network`.
      A device may have a speed, as in `phone*0.5`.
    - `address`: `host:port` at which the engine `nodes` finds the node.
    - `engine`: the engine of this node, if not that of the run: `processes`, `containers`, `swarm`, `nodes` or
      `local`. The engine `sim` simulates it regardless.
    - `join`: with "later" the application starts without the node, which gets its roles when it joins.
    - `pattern`: set by `expand` on the one node that stands for all those of a key such as `site-*`.
    """

    device: NodeText | None = None
    network: NodeText | None = None
    address: NodeText | None = None
    join: Literal["start", "later"] = "start"
    engine: NodeText | None = None
    host: NodeText | None = None  # deprecated
    pattern: str | None = None

    def __post_init__(self) -> None:
        if self.host is not None:
            warn_deprecated("the `host` of a node", "it never had an effect; use `address`")


class ElementSpec(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of an element of a role. Exactly one of `class_`, `factory` and `value` is given.

    - `class_`: a class, or its name `module:QualName`; constructed with `options`.
    - `factory`: a callable, its name `module:callable`, or a registered name; called with `options`.
    - `value`: the object itself, in which `$` has no meaning. A file can hold only plain data. On `local` and `sim`,
      all roles get this very object, whatever `share` is; `initialize=copy.deepcopy` gives each a copy.
    - `initialize`: a callable, or its name; called with the new object.
    - `share`: "role" (or None) for one object per role, "node" for one object for all roles of the node with equal
      specs.
    - `save`, `restore`: files that the element is written to when the role ends, and read from when it starts.
    """

    class_: ClassRef | None = field(default=None, name="class")
    factory: FactoryRef | None = None
    value: Any | UnsetType = UNSET
    options: Options = field(default_factory=dict)
    initialize: FactoryRef | None = None
    share: Literal["role", "node"] | None = None
    save: str | None = None
    restore: str | None = None


if TYPE_CHECKING:
    Elements: TypeAlias = Mapping[str, Any]  # what is no `ElementSpec` becomes one
else:
    Elements = Annotated[Mapping[str, ElementSpec], "a mapping from names to elements"]


def element_of(given: Any) -> Any:
    """Return the element for an object of Python: a class is constructed, any other object is the element itself.

    What a file could hold in the place of an element, a dict or nothing, stays as it is.
    """
    if given is None or isinstance(given, (ElementSpec, dict)):
        return given
    return ElementSpec(class_=given) if isinstance(given, type) else ElementSpec(value=given)


class RoleSpec(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A role: its class, the options of its constructor, its elements and extensions.

    An element is an `ElementSpec`, a class to be constructed, or any other object, used as is. `on_failure` overrides
    `App.on_failure` and the role's class.
    """

    class_: ClassRef = field(name="class")
    options: Options = field(default_factory=dict)
    elements: Elements = field(default_factory=dict)
    extensions: Sequence[ClassRef] = field(default_factory=list)
    on_failure: OnFailure | None = None

    def __post_init__(self) -> None:
        if isinstance(self.elements, Mapping):
            elements = {slot: element_of(element) for slot, element in self.elements.items()}
            msgspec.structs.force_setattr(self, "elements", elements)


class Preset(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Defaults for every role of one class."""

    options: Options = field(default_factory=dict)
    elements: Elements = field(default_factory=dict)
    extensions: Sequence[ClassRef] = field(default_factory=list)
    on_failure: OnFailure | None = None


class Topology(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The neighbours of a role in a graph over the roles that match `of`; see `rolecall.app.topologies`.

    `topology` may also be given as a path, a networkx graph or a list of pairs.
    """

    topology: str
    of: str

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "topology", describe_graph(self.topology))


class Alias(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The members of another relationship of the same role."""

    alias: str


class Later(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The roles that match a pattern, which may match none when the application starts."""

    later: str


class Call(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A start call: `node/role.channel`, and the arguments."""

    call: str
    with_: Options = field(default_factory=dict, name="with")

    @property
    def role(self) -> str:
        """The id of the called role."""
        return self.call.rpartition(".")[0]

    @property
    def channel(self) -> str:
        """The name of the called channel."""
        return self.call.rpartition(".")[2]


class StopAfter(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """End the run after this many seconds."""

    seconds: float


class LinkSpec(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The path between two nodes, or the nodes of two patterns, in the network model.

    It adds to the nodes' own access links (`NodeSpec.network`). `network` names a profile; the numbers override it:
    one-way latency in seconds, bandwidth in bits per second, and the fraction of packets lost.
    """

    between: Sequence[str]
    network: str | None = None
    latency_s: float | None = None
    jitter_s: float | None = None
    bandwidth_bps: float | None = None
    loss: float | None = None


class Limits(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Limits for all roles of the application; `None` is the runtime's default.

    `compute_threads` is the number of functions given to `compute` that run at once in each process. By default it is
    the number of cores, and up to 256 while the functions wait instead of computing.

    `message_bytes` (4 GiB) and `message_arrays` (8,192) limit one message between nodes. They do not limit states,
    checkpoints and final models, which are sent in parts.

    `links` (1,024) is the number of other processes that one process may be linked with, except in a simulation.
    """

    mailbox_messages: int | None = None
    mailbox_bytes: int | None = None
    compute_threads: int | None = None
    message_bytes: int | None = None
    message_arrays: int | None = None
    links: int | None = None


class Recovery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Settings of the policies "rerun" and "reassign", and of the detection of hung roles.

    - `max_restarts`: how often each role is restarted in a run.
    - `at_limit`: what a further failure means, "fail" or "resign"; by default what it means without the policy.
    - `backoff_s`, `max_backoff_s`: the pause before the first restart of a role. It doubles with each further one.
    - `snapshot_every`: the number of rounds from one snapshot of a role to the next.
    - `rejoin_s`: how long an attempt waits for a node that the run cannot start itself.
    - `hung_after_s`: a routine that passes no safe point for this long has failed.
    - `setup_timeout_s`: an attempt has failed if its roles are not loaded, restored and set up within this time.
      It restarts whenever the transfer of their data or snapshots makes progress.
    - `targets`: the nodes, or patterns of nodes, to which "reassign" and automatic offloading may move roles.
    """

    max_restarts: int = 5
    at_limit: Literal["fail", "resign"] | None = None
    backoff_s: float = 1.0
    max_backoff_s: float = 30.0
    snapshot_every: int = 1
    rejoin_s: float = 60.0
    hung_after_s: float | None = None
    setup_timeout_s: float = 600.0
    targets: Annotated[str | list[str] | None, "a node, a pattern of nodes, or a list of them"] = None

    @property
    def target_patterns(self) -> Sequence[str] | None:
        """`targets` as a sequence; None if it is not set."""
        return [self.targets] if isinstance(self.targets, str) else self.targets


class PodSettings(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Settings of some nodes or of the conductor on Kubernetes; see `Containers` for their meaning.

    `env`, `resources` and `pod_template` are merged into the common settings, and the others replace them.
    """

    image: str | None = None
    env: Mapping[str, str] | None = None
    mounts: Sequence[str] | None = None
    memory_mb: int | None = None
    cpus: float | None = None
    gpus: int | None = None
    constraints: Sequence[str] | None = None
    user: str | None = None
    resources: Mapping[str, Options] | None = None
    node_selector: Mapping[str, str] | None = None
    tolerations: Sequence[Options] | None = None
    claims: Sequence[str] | None = None
    pull_secrets: Sequence[str] | None = None
    pod_template: Mapping[str, Options] | None = None


class Containers(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The containers of the engines `containers`, `swarm` and `kubernetes`.

    - `image`: an image with rolecall in it. Without one, an image is built from `base`, by default the official image
      of this Python's version, with the `extras` of rolecall and further `packages`, and kept; `wheels` is a directory
      for builds without internet.
    - `env`: environment variables of the containers.
    - `mounts`: host directories to mount: `/data`, `/data:/there` or `/data:/there:rw`.
    - `memory_mb`, `cpus`, `gpus`: the limits of each container, and the number of its GPUs.
    - `constraints`: placement constraints in a swarm or on Kubernetes: `node.labels.gpu==true`.
    - `user`: the user and group that the nodes run as.
    - `engine`: the address of the Docker Engine; by default that of the `docker` command.
    - `project_dir`: the directory of the project in the image or on a volume. Nodes run there, and no modules are sent.

    Only for Kubernetes:

    - `namespace`, `context`: by default those that `kubectl` uses.
    - `runs_claim`: the volume claim for run directories, with which a run can detach and survives an eviction.
    - `start_timeout_s`: how long a pod may take to start.
    - `resources`, `node_selector`, `tolerations`: as in a Kubernetes manifest.
    - `claims`: volume claims to mount: `name:/data`, `name:/data:rw` or `name/subdirectory:/data`.
    - `pull_secrets`: the names of Secrets with credentials for the image's registry.
    - `pod_template`: `metadata` and `spec` to merge into each pod, whose container is named `rolecall`.
    - `nodes`: other settings for some nodes, by name or pattern.
    - `conductor`: other settings for the conductor, which inherits the common ones except for GPUs and other devices.
    """

    image: str | None = None
    base: str = f"python:{sys.version_info.major}.{sys.version_info.minor}-slim"  # packages are pinned for this Python
    extras: Sequence[str] = field(default_factory=lambda: ["torch", "data"])
    packages: Sequence[str] = field(default_factory=list)
    wheels: str | None = None
    env: Mapping[str, str] = field(default_factory=dict)
    mounts: Sequence[str] = field(default_factory=list)
    memory_mb: int | None = None
    cpus: float | None = None
    gpus: int | None = None
    constraints: Sequence[str] = field(default_factory=list)
    user: str = "10001:10001"
    engine: str | None = None
    project_dir: str | None = None
    namespace: str | None = None
    context: str | None = None
    runs_claim: str | None = None
    start_timeout_s: float = 600.0
    resources: Mapping[str, Options] = field(default_factory=dict)
    node_selector: Mapping[str, str] = field(default_factory=dict)
    tolerations: Sequence[Options] = field(default_factory=list)
    claims: Sequence[str] = field(default_factory=list)
    pull_secrets: Sequence[str] = field(default_factory=list)
    pod_template: Mapping[str, Options] = field(default_factory=dict)
    nodes: Mapping[str, PodSettings] = field(default_factory=dict)
    conductor: PodSettings = field(default_factory=PodSettings)


RoleName: TypeAlias = Annotated[str, "a role, a pattern of roles, or a list of them"]
Members: TypeAlias = Annotated[
    RoleName | list[RoleName] | Topology | Alias | Later,
    "a role, a pattern, a list of them, {topology: ..., of: ...}, {alias: ...} or {later: ...}",
]
StartCall: TypeAlias = Annotated[str | Call, "a call: node/role.channel, or {call: node/role.channel, with: {...}}"]
Until: TypeAlias = Annotated[
    Literal["all-returned", "stopped"] | StopAfter, "'all-returned', 'stopped' or {seconds: 30}"
]
Nodes: TypeAlias = Annotated[Mapping[str, NodeSpec], "a mapping from names, such as client[1-10], to nodes"]
Roles: TypeAlias = Annotated[
    Mapping[str, Annotated[Mapping[str, RoleSpec], "a mapping from names of roles to roles"]],
    "a mapping from nodes, such as client*, to their roles",
]
Relationships: TypeAlias = Annotated[
    Mapping[str, Annotated[Mapping[str, Members], "a mapping from names of relationships to roles"]],
    "a mapping from nodes or roles, such as client*/gossip, to their relationships",
]
Presets: TypeAlias = Annotated[Mapping[Any, Preset], "a mapping from classes to presets"]


class App(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """An application.

    - `parameters`: a tree of values that strings refer to as `${a.b}`, and that `overrides` replace.
    - `nodes`: by name, range (`client[1-10]`) or list (`{north,south}`). On the engine `nodes`, a pattern (`site-*`)
      admits every node whose name matches.
    - `roles`: by node name, range or pattern, then by the name of the role.
    - `relationships`: by node or role, or a pattern of them, then by the name of the relationship.
    - `presets`: by class, defaults of its roles.
    - `start`: the calls that the run begins with: `role.channel`, `Call`, or a list; none where roles have a main
      routine.
    - `model`: the role whose parameters are the model of the run, such as `server/coordinator`. It is needed only if
      several kinds of roles hold parameters and the application starts none of them.
    - `main_metric`: the metric that chooses the best model and is shown first, such as `max f1` or `min rmse`.
    - `until`: the end of the run: "all-returned" (start calls and main routines), "stopped" (on request), `StopAfter`.
    - `heartbeat_timeout_s`: a node is lost after this many seconds of silence, connected or not; 90 by default. The end
      of a process, and its restart, are noticed at once.
    - `on_failure`: the policy for a role that fails or is lost: "fail", "resign" (or "continue"), "rerun" or
      "reassign"; `None` leaves that to each role's class (`Role.on_failure`).
    - `recovery`: the limit, the back-off and other settings of these policies.
    - `containers`: the settings of the engines `containers`, `swarm` and `kubernetes`.
    - `paths`: links in the network model; the first that matches two nodes applies.
    - `emulate_network`: slow real links down to the network model.
    - `import_from`: directories in which modules of roles are looked up, besides the file's own.
    - `is_expanded`: set by `expand`: all values are final, and `$` has no meaning in them.
    """

    name: str
    parameters: Options = field(default_factory=dict)
    nodes: Nodes = field(default_factory=dict)
    roles: Roles = field(default_factory=dict)
    relationships: Relationships = field(default_factory=dict)
    presets: Presets = field(default_factory=dict)
    start: StartCall | list[StartCall] | None = None
    model: str | None = None
    main_metric: str | None = None
    until: Until = "all-returned"
    on_failure: OnFailure | None = None
    recovery: Recovery = field(default_factory=Recovery)
    seed: int | None = None
    heartbeat_timeout_s: float | None = None
    limits: Limits = field(default_factory=Limits)
    containers: Containers = field(default_factory=Containers)
    paths: Sequence[LinkSpec] = field(default_factory=list)
    emulate_network: bool = False
    import_from: Sequence[str] = field(default_factory=list)
    is_expanded: bool = field(default=False, name="expanded")
    shape: bool = False  # deprecated

    def __post_init__(self) -> None:
        if self.shape is not False:
            warn_deprecated("the `shape` of an application", "use `emulate_network`")
            msgspec.structs.force_setattr(self, "emulate_network", self.emulate_network or self.shape)
            msgspec.structs.force_setattr(self, "shape", False)

    @property
    def source(self) -> SourceMap:
        """Where the parts of the application were written, for error messages."""
        source = self.__dict__.get("source")
        return source if isinstance(source, SourceMap) else SourceMap(f"app {self.name!r}")


def with_source(app: App, source: SourceMap) -> App:
    """Return the application itself, with its source map set."""
    app.__dict__["source"] = source
    return app


def with_fields(app: App, **changes: Any) -> App:
    """Return an application with other fields and the same source map."""
    return with_source(msgspec.structs.replace(app, **changes), app.source)


# ---------------------------------------------------------------------------------------------------------- source map

KeyPath = tuple[str | int, ...]

_BARE = re.compile(r"[A-Za-z0-9_*?/:${},\-\[\]]+")


class SourceLocation(NamedTuple):
    """A line of a file; lines count from 1."""

    file: str
    line: int


class SourceMap:
    """The source locations of an application's keys.

    Args:
        name: the file or object that messages name where a key has no location.
        locations: the file and line of each key path.
        directory: the directory of the file, which relative paths start from.
        origins: for a key path that `expand` has made (`client1`), the one it was written under (`client*`).
    """

    def __init__(
        self,
        name: str,
        locations: Mapping[KeyPath, SourceLocation] | None = None,
        directory: str | None = None,
        origins: Mapping[KeyPath, KeyPath] | None = None,
    ) -> None:
        self.name, self.directory = name, directory
        self._locations, self._origins = locations or {}, origins or {}

    def where(self, path: KeyPath) -> str:
        """Return file, line and key of a part, or the line of the nearest part around it."""
        location, key = self.location(path), dotted(self.origin(path))
        place = f"{location.file}:{location.line}" if location else self.name
        return f"{place}: {key}" if key else place

    def location(self, path: KeyPath) -> SourceLocation | None:
        """Return the location of a part, or of the nearest part around it that has one."""
        key = self.origin(path)
        around = (self._locations.get(key[:length]) for length in range(len(key), -1, -1))
        return next((location for location in around if location is not None), None)

    def origin(self, path: KeyPath) -> KeyPath:
        """Return the key path under which a part was written."""
        for length in range(len(path), 0, -1):
            before = self._origins.get(path[:length])
            if before is not None:
                return (*before, *path[length:])
        return path

    def error(self, path: KeyPath, problem: str, hint: str = "") -> ConfigError:
        """Return an error about a part."""
        return ConfigError(self.where(path), problem, hint=hint)

    def moved(self, origins: Mapping[KeyPath, KeyPath]) -> SourceMap:
        """Return a source map for parts that have new key paths: `origins` maps each to its old one."""
        composed = {new: self.origin(old) for new, old in origins.items()}
        return SourceMap(self.name, self._locations, self.directory, {**self._origins, **composed})


def dotted(path: KeyPath) -> str:
    """Return a key path as text: `roles.client*.trainer.elements.model`."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += ("." if text else "") + (part if _BARE.fullmatch(part) else f"{part!r}")
    return text
