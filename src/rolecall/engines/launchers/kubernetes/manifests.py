"""The Kubernetes objects of a run, as plain dicts. `run` is the name of the run's Job; nothing here sends a request."""

from __future__ import annotations

import re
import secrets
from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias

from msgspec import structs

from rolecall.app.containers import apply_settings, settings_for
from rolecall.app.spec import App
from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.docker.modules import PROJECT_HINT
from rolecall.engines.launchers.docker.settings import describe_nodes, worker_command
from rolecall.engines.launchers.kubernetes.pod_spec import CONTAINER as CONTAINER
from rolecall.engines.launchers.kubernetes.pod_spec import build_pod, check_settings, conductor_settings
from rolecall.engines.launchers.kubernetes.protocol import RUNS_DIR, SECRET_DIR

Manifest: TypeAlias = dict[str, Any]

RUN_LABEL: Final = "rolecall.run"
COMPONENT_LABEL: Final = "rolecall.component"
APPLICATION_ANNOTATION: Final = "rolecall.application"
WORKER_KEY: Final = "worker"
"""The key of a worker's Secret that holds its configuration."""
SECRET_MAX_BYTES: Final = 1 << 20
EXIT_EVICTED: Final = 143
"""The exit code of a conductor that received SIGTERM, and that is to be replaced."""
REPLACED_EXITS: Final = (137, EXIT_EVICTED)
"""The exit codes after which a Job with a claim replaces its conductor: those of SIGKILL and SIGTERM."""
_MAX_REPLACEMENTS: Final = 10
_GRACE_S: Final = 60
_FINISHED_TTL_S: Final = 60
_POD_FIELDS: Final = {
    "ROLECALL_POD_NAME": "metadata.name",
    "ROLECALL_POD_UID": "metadata.uid",
    "ROLECALL_POD_IP": "status.podIP",
    "ROLECALL_POD_NAMESPACE": "metadata.namespace",
}
_RBAC: Final = "rbac.authorization.k8s.io"
_CONDUCTOR_RIGHTS: Final = {
    "pods": ("create", "get", "list", "watch", "delete"),
    "pods/log": ("get",),
    "secrets": ("create", "delete"),
    "events": ("list",),
}


def name_run(application: str) -> str:
    """Return a new name for the Job of an application."""
    return f"{_shorten(application, 24) or 'rolecall'}-{secrets.token_hex(4)}"


def name_worker(run: str, worker: str) -> str:
    """Return a new name for a worker's Pod and Secret. The suffix tells restarts and shortened names apart."""
    return f"{_shorten(f'{run}-{worker}', 54)}-{secrets.token_hex(4)}"


def _shorten(text: str, length: int) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:length].strip("-")


def _metadata(run: str, name: str, owner: Manifest | None) -> Manifest:
    metadata: Manifest = {"name": name, "labels": {RUN_LABEL: run}}
    if owner is not None:
        reference = {key: owner[key] for key in ("apiVersion", "kind")}
        metadata["ownerReferences"] = [reference | {key: owner["metadata"][key] for key in ("name", "uid")}]
    return metadata


def secret(run: str, name: str, files: Mapping[str, bytes], owner: Manifest | None = None) -> Manifest:
    """Return a Secret; raise `ConfigError` if the files exceed its size limit."""
    if (size := sum(map(len, files.values()))) > SECRET_MAX_BYTES:
        problem = f"the application's modules are {size:,} bytes, and a Secret holds {SECRET_MAX_BYTES:,}"
        raise ConfigError("engine kubernetes", problem, hint=PROJECT_HINT)
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": _metadata(run, name, owner),
        "immutable": True,  # so that kubelets need not watch it
        "data": {key: b64encode(content).decode() for key, content in files.items()},
    }


def worker_pod(app: App, run: str, name: str, nodes: Sequence[str], owner: Manifest | None = None) -> Manifest:
    """Return the Pod of some nodes that have the same settings. It reads the Secret of the same name."""
    check_settings(app)
    metadata = _metadata(run, name, owner)
    metadata["labels"][COMPONENT_LABEL] = "worker"
    metadata["annotations"] = {APPLICATION_ANNOTATION: app.name, "rolecall.nodes": describe_nodes(nodes)}
    command = worker_command(f"{SECRET_DIR}/{WORKER_KEY}")
    pod = build_pod(settings_for(app.containers, nodes[0]), command, name, {"metadata": metadata})
    return {"apiVersion": "v1", "kind": "Pod", **pod}


def conductor_job(app: App, run: str, command: Sequence[str]) -> Manifest:
    """Return the Job of a run, which uses the Secret and the ServiceAccount named `run`."""
    check_settings(app)
    for own in app.containers.nodes.values():  # report conflicts in the workers' settings before anything starts
        build_pod(apply_settings(app.containers, own), command, run, {})
    spec, claim = conductor_settings(app.containers), app.containers.runs_claim
    env = [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in _POD_FIELDS.items()]
    container: Manifest = {"name": CONTAINER, "env": [*env, {"name": "ROLECALL_JOB", "value": run}]}
    pod: Manifest = {"containers": [container], "terminationGracePeriodSeconds": _GRACE_S}
    if claim:
        spec = structs.replace(spec, claims=[*spec.claims, f"{claim}:{RUNS_DIR}:rw"])
    metadata = {
        "labels": {RUN_LABEL: run, COMPONENT_LABEL: "conductor"},
        "annotations": {APPLICATION_ANNOTATION: app.name},
    }
    template = build_pod(spec, command, run, {"metadata": metadata, "spec": pod})
    mounts = template["spec"]["containers"][0]["volumeMounts"]
    if all(mount["mountPath"] != RUNS_DIR for mount in mounts):
        mounts.append({"name": "runs", "mountPath": RUNS_DIR})
        template["spec"]["volumes"].append({"name": "runs", "emptyDir": {}})
    # An account in the common template is the workers', which lacks the conductor's rights.
    account = (spec.conductor.pod_template or {}).get("spec", {}).get("serviceAccountName") or run
    template["spec"] |= {"serviceAccountName": account, "automountServiceAccountToken": True}
    # A pod that is deleted by hand has no condition DisruptionTarget; only its exit code tells.
    failed = {"containerName": CONTAINER, "operator": "NotIn", "values": list(REPLACED_EXITS)}
    rules = [{"action": "FailJob", "onExitCodes": failed}]
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": run, **metadata},
        "spec": {
            "backoffLimit": _MAX_REPLACEMENTS if claim else 0,
            "podFailurePolicy": {"rules": rules},
            "podReplacementPolicy": "Failed",  # two conductors would write to the same run directory
            "ttlSecondsAfterFinished": _FINISHED_TTL_S,
            "template": template,
        },
    }


def conductor_access(run: str, owner: Manifest | None = None) -> list[Manifest]:
    """Return the conductor's ServiceAccount, Role and RoleBinding."""
    rules = [{"apiGroups": [""], "resources": [kind], "verbs": [*verbs]} for kind, verbs in _CONDUCTOR_RIGHTS.items()]
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": _metadata(run, run, owner)},
        {"apiVersion": f"{_RBAC}/v1", "kind": "Role", "metadata": _metadata(run, run, owner), "rules": rules},
        {
            "apiVersion": f"{_RBAC}/v1",
            "kind": "RoleBinding",
            "metadata": _metadata(run, run, owner),
            "roleRef": {"apiGroup": _RBAC, "kind": "Role", "name": run},
            "subjects": [{"kind": "ServiceAccount", "name": run}],
        },
    ]
