"""Translate the key `containers` of an application into the template of a pod."""

from __future__ import annotations

import json
import math
import posixpath
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec

from rolecall.app.containers import RESOURCE_NAMES, apply_settings, list_sections, merge_manifests, parse_claim
from rolecall.app.conversion import shown, tree_of
from rolecall.app.spec import App, Containers, KeyPath, SourceMap
from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.docker.settings import (
    SCRATCH_DIRECTORY,
    SHARED_BYTES,
    THREADS_VARIABLE,
    default_environment,
    mounted,
)
from rolecall.engines.launchers.kubernetes.protocol import SECRET_DIR

CONTAINER: Final = "rolecall"
_USER: Final = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")
_CONSTRAINT: Final = re.compile(r"\s*node\.(?:hostname|labels\.([^\s=!]+))\s*([=!])=\s*(\S*)\s*")
_RESERVED: Final = {
    "metadata": ("name", "generateName", "namespace", "ownerReferences"),
    "spec": ("restartPolicy",),
    "containers": ("command", "args"),
}


class _Resources(msgspec.Struct):
    requests: dict[str, str | float | None] = {}
    limits: dict[str, str | float | None] = {}


class _Named(msgspec.Struct):
    name: str


class _Mount(_Named, rename="camel"):
    mount_path: str


class _Container(_Named, rename="camel"):
    env: list[_Named] = []
    volume_mounts: list[_Mount] = []
    resources: _Resources = msgspec.field(default_factory=_Resources)


class _Spec(msgspec.Struct):
    containers: list[_Container] = []
    volumes: list[_Named] = []
    affinity: dict[str, dict[str, Any] | None] | None = None


class _Metadata(msgspec.Struct):
    labels: dict[str, str | None] = {}
    annotations: dict[str, str | None] = {}


class _Template(msgspec.Struct):
    """The parts of a pod template that merging relies on. The API server checks the rest."""

    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    spec: _Spec = msgspec.field(default_factory=_Spec)


def check_settings(app: App) -> None:
    """Raise `ConfigError` for settings that the engine `kubernetes` cannot apply."""
    error = app.source.error
    if not app.containers.image:
        hint = "Build one with `rolecall image`, push it to a registry, and pass --image or set this key"
        raise error(("containers", "image"), "the engine `kubernetes` needs an image", hint)
    for path, section in list_sections(app.containers):
        if section.user is not None and not _USER.fullmatch(section.user):
            problem = f"found {shown(section.user)}, but Kubernetes takes only numeric IDs"
            raise error((*path, "user"), problem, 'Write "UID:GID", such as "1000:1000"')
        for index, constraint in enumerate(section.constraints or ()):
            if not _CONSTRAINT.fullmatch(constraint):
                hint = "Compare node.labels.KEY or node.hostname with == or !=, or use `node_selector`"
                raise error((*path, "constraints", index), f"Kubernetes has no equivalent of {shown(constraint)}", hint)
        _check_shape(section.resources or {}, _Resources, app.source, (*path, "resources"))
        for key, name in RESOURCE_NAMES.items():
            if getattr(section, key) is not None and name in (section.resources or {}).get("limits", ()):
                raise error((*path, key), f"`resources.limits` also sets {name}", "Remove one of the two")
        _check_shape(section.tolerations or [], list[dict[str, str | int]], app.source, (*path, "tolerations"))
        _check_template(section.pod_template or {}, app.source, (*path, "pod_template"))


def _check_shape(value: Any, shape: Any, source: SourceMap, path: KeyPath) -> None:
    try:
        msgspec.json.decode(json.dumps(value, allow_nan=False), type=shape)
    except (TypeError, ValueError, msgspec.MsgspecError) as error:
        raise source.error(path, str(error), "Write it as in a Kubernetes manifest") from None


def _check_template(template: Mapping[str, Any], source: SourceMap, path: KeyPath) -> None:
    _check_shape(template, _Template, source, path)
    containers = template.get("spec", {}).get("containers", [])
    for container in containers:
        if container["name"] != CONTAINER:
            problem = f"found the container {shown(container['name'])}, but the pod's only container is {CONTAINER!r}"
            hint = "Add a sidecar to `initContainers` with `restartPolicy: Always`, so that the pod can finish"
            raise source.error((*path, "spec", "containers"), problem, hint)
    parts = [*template.items(), *(("containers", container) for container in containers)]
    reserved = [key for name, part in parts for key in _RESERVED[name] if key in part]
    reserved += [label for label in template.get("metadata", {}).get("labels", ()) if label.startswith("rolecall.")]
    if reserved:
        raise source.error(path, f"{reserved[0]!r} is set by the engine", "Remove it from the template")


def conductor_settings(spec: Containers) -> Containers:
    """Return the conductor's settings. It inherits no GPU or other device, however the workers request theirs."""
    resources, template = tree_of(spec.resources), tree_of(spec.pod_template)
    pod = template.get("spec", {})
    pod.pop("resourceClaims", None)
    for each in (resources, *(container.get("resources", {}) for container in pod.get("containers", ()))):
        each.pop("claims", None)
        for kind in each.keys() & {"requests", "limits"}:
            each[kind] = {name: amount for name, amount in each[kind].items() if "/" not in name}
    common = msgspec.structs.replace(spec, gpus=None, resources=resources, pod_template=template)
    return apply_settings(common, spec.conductor)


def build_pod(spec: Containers, command: Sequence[str], secret: str, own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `metadata` and `spec` of a pod: the settings, then the engine's `own` parts, then the template."""
    user, _, group = spec.user.partition(":")
    resources = _build_resources(spec)
    volumes, mounts = _build_volumes(spec, secret, resources["limits"].get("memory") or str(SHARED_BYTES))
    environment = default_environment()
    data = PurePosixPath(environment.get("ROLECALL_DATA", ""))
    if not any(data.is_relative_to(mount["mountPath"]) for mount in mounts if "readOnly" in mount):
        environment.pop("ROLECALL_DATA", None)  # a directory of the submitter's machine, not of a mount or a claim
    container = {
        "name": CONTAINER,
        "image": spec.image,
        "command": list(map(_escape, command)),
        "env": [{"name": name, "value": _escape(value)} for name, value in {**environment, **spec.env}.items()],
        "resources": {kind: amounts for kind, amounts in resources.items() if amounts} or None,
        "volumeMounts": mounts,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    pod = {
        "restartPolicy": "Never",  # only the run knows which nodes may be restarted
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "shareProcessNamespace": True,  # as process 1, Python would ignore SIGTERM and reap no orphans
        "securityContext": {
            "runAsNonRoot": int(user) != 0,
            "runAsUser": int(user),
            "runAsGroup": int(group or user),
            "fsGroup": int(group or user),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
        "volumes": volumes,
        "nodeSelector": dict(spec.node_selector) or None,
        "tolerations": list(spec.tolerations) or None,
        "imagePullSecrets": [{"name": name} for name in spec.pull_secrets] or None,
        "affinity": _build_affinity(spec),
    }
    defaults = merge_manifests({"metadata": {}, "spec": pod}, own)
    manifest = dict(_drop_nulls(merge_manifests(defaults, spec.pod_template)))
    variables = manifest["spec"]["containers"][0]["env"]
    if (cpus := count_cpus(manifest, "limits")) and all(each["name"] != THREADS_VARIABLE for each in variables):
        variables.append({"name": THREADS_VARIABLE, "value": str(cpus)})
    return manifest


def count_cpus(pod: Mapping[str, Any], kind: str) -> int | None:
    """Return the CPUs in a pod's "limits" or "requests", rounded up. Its process sees all cores of the machine."""
    amount = str(pod["spec"]["containers"][0].get("resources", {}).get(kind, {}).get("cpu"))
    with suppress(ValueError, OverflowError):
        return math.ceil(float(amount.removesuffix("m")) / (1000 if amount.endswith("m") else 1)) or None
    return None


def _escape(text: str) -> str:
    """Keep Kubernetes from expanding `$(NAME)` and from reducing `$$`."""
    return text.replace("$", "$$")


def _drop_nulls(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    return list(map(_drop_nulls, value)) if isinstance(value, list) else value


def _build_resources(spec: Containers) -> dict[str, dict[str, str]]:
    """Return the limits and the explicit requests. Kubernetes requests the limit where no request is given."""
    amounts = {
        "memory_mb": spec.memory_mb and f"{spec.memory_mb}Mi",
        "cpus": spec.cpus and f"{round(spec.cpus * 1000)}m",
        "gpus": spec.gpus,
    }
    limits = {RESOURCE_NAMES[key]: amount for key, amount in amounts.items() if amount}
    merged = _drop_nulls(merge_manifests({"limits": limits}, spec.resources))
    return {kind: {name: str(amount) for name, amount in given.items()} for kind, given in merged.items()}


def _build_volumes(spec: Containers, secret: str, shm_size: str) -> tuple[list[Any], list[Any]]:
    """Return the volumes of a pod, and their mounts in its container."""
    volumes: list[Any] = [
        {"name": "rolecall-secret", "secret": {"secretName": secret, "defaultMode": 0o440}},
        {"name": "tmp", "emptyDir": {}},
        {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": shm_size}},
    ]
    places = {"rolecall-secret": SECRET_DIR, "tmp": SCRATCH_DIRECTORY, "shm": "/dev/shm"}
    mounts: list[Any] = [{"name": name, "mountPath": path} for name, path in places.items()]
    for number, mount in enumerate(map(mounted, spec.mounts), 1):
        name = f"mount-{number}"
        # Without a type, a machine that lacks the directory would mount an empty one.
        volumes.append({"name": name, "hostPath": {"path": mount["Source"], "type": "Directory"}})
        mounts.append({"name": name, "mountPath": posixpath.normpath(mount["Target"]), "readOnly": mount["ReadOnly"]})
    claims = list(filter(None, map(parse_claim, spec.claims)))
    # One volume for each claim: a pod that lists a claim twice never starts.
    for number, claim in enumerate(dict.fromkeys(claim.name for claim in claims), 1):
        name, uses = f"claim-{number}", [use for use in claims if use.name == claim]
        source = {"claimName": claim, "readOnly": all(use.is_read_only for use in uses)}
        volumes.append({"name": name, "persistentVolumeClaim": source})
        mounts += [
            {"name": name, "mountPath": use.target, "subPath": use.subdirectory or None, "readOnly": use.is_read_only}
            for use in uses
        ]
    targets = [mount["mountPath"] for mount in mounts]
    if twice := next((target for target in targets if targets.count(target) > 1), None):
        hint = "Choose another path in `claims` or `mounts`"
        raise ConfigError("containers", f"two volumes are mounted at {twice}", hint=hint)
    return volumes, mounts


def _build_affinity(spec: Containers) -> dict[str, Any] | None:
    expressions = [
        {"key": found[1] or "kubernetes.io/hostname", "operator": "In" if found[2] == "=" else "NotIn"}
        | {"values": [found[3]]}
        for found in map(_CONSTRAINT.fullmatch, spec.constraints)
        if found
    ]
    if not expressions:
        return None
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    if required in _drop_nulls(spec.pod_template).get("spec", {}).get("affinity", {}).get("nodeAffinity", {}):
        problem = "the required node affinity of `pod_template` would replace them"
        raise ConfigError("containers.constraints", problem, hint="Move them into the template")
    return {"nodeAffinity": {required: {"nodeSelectorTerms": [{"matchExpressions": expressions}]}}}
