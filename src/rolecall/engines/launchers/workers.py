"""Engines that start workers: processes or containers, each of which hosts one or many nodes of the application."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Protocol, Self

import anyio
import anyio.to_thread

from rolecall.app.importing import ImportPolicy
from rolecall.app.portable import portable
from rolecall.app.structure import first_nodes
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import Credentials, OnControl, not_ours, require_joiner
from rolecall.engines.launchers.linked import LinkedEngine
from rolecall.engines.node.output import Output
from rolecall.engines.node.process import WorkerConfig, log_levels
from rolecall.runtime.hosting.computing import usable_cores
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.link.link import Link
from rolecall.wire.transport.certificates import create_authority, issue
from rolecall.wire.transport.identity import TlsFiles, new_secret
from rolecall.wire.transport.sockets import check_descriptors, format_address, is_wildcard, parse_address, raise_limit

NODE_FILES: Final = 4
"""Open files in this process for a node: its output, its errors, its link, and the socket by which memory is shared."""
OWN_FILES: Final = 24
LAST_WORDS_S: Final = 0.2
"""How long what a worker wrote before it ended may take to arrive."""
LOOPBACK: Final = "127.0.0.1"
EXIT_S: Final = 10.0
"""How long a worker may take to end when all its roles have: for its threads, and for what it does at exit."""
REPLACE_S: Final = 1.0
"""The pause before a worker is replaced, in which the other nodes learn of its loss."""


class WorkerHost:
    """A process or container with one or many nodes, which end with it; `id` is set once it has started."""

    def __init__(self, name: str, nodes: list[str], launcher: Launcher) -> None:
        self.name, self.nodes, self.output, self.launcher = name, nodes, Output(name, nodes), launcher
        self.id: str | None = None
        self.threads: int | None = None
        """How many threads its nodes share; with None, each has its own."""
        self.end = ""
        """How it ended, once it has, such as "ended with exit code 1"."""
        self.joined: set[str] = set()
        self.silent_node: str | None = None
        """The node whose silence has been reported for all."""
        self.over = anyio.Event()

    async def ended(self) -> None:
        """Wait until it has ended, if it ever began."""
        if self.id is not None:
            await self.over.wait()


class Launcher(Protocol):
    """Starts workers of one kind; entered once the application is known, and left when all workers have ended."""

    kind: str
    """The kind of its workers: "process" or "container"."""
    host: str
    """The address of this machine that workers reach; any but LOOPBACK wants TLS."""
    replacements: int
    """How often a worker that ends while the run goes on is replaced."""

    async def __aenter__(self) -> Self: ...
    async def __aexit__(self, *error: object) -> bool | None: ...

    async def start(self, worker: WorkerHost, config: WorkerConfig) -> None:
        """Start a worker; set its `id`, and when it has ended `end` and then `over`."""

    async def kill(self, worker: WorkerHost) -> None:
        """End a worker at once; do nothing if it has ended."""


class WorkerEngine(LinkedEngine):
    """Runs one application; none of its workers outlives `run`.

    `workers` says how many share the nodes, by default one for each core; "each" gives every node its own.
    """

    def __init__(self, run: RunState, on_control: OnControl | None = None, *, workers: int | str | None = None) -> None:
        super().__init__(run, on_control)
        self._workers: dict[str, WorkerHost] = {}  # by node
        self._restarting: defaultdict[str, anyio.Lock] = defaultdict(anyio.Lock)  # by the name of the worker
        self._count, self._replaced = workers, Counter[str]()
        self._limits = LinkLimits().with_heartbeat_timeout(self._app.heartbeat_timeout_s)

    @abstractmethod
    def _launchers(self) -> dict[str, Launcher]:
        """Return the launcher of each node that has one; called once."""

    async def run(self) -> RunResult:
        """Run the application until it ends, is stopped or fails.

        Raises:
            ApplicationFailed: a node or a role failed; its error is the cause.
            CallerError: the application does not fit together.
        """
        await self._make_portable()
        raise_limit()
        count = len(first_nodes(self._app))
        await anyio.to_thread.run_sync(check_descriptors, count * NODE_FILES + OWN_FILES, f"{count:,} nodes")
        self._launcher_of = self._launchers()
        directory = await anyio.to_thread.run_sync(partial(TemporaryDirectory, prefix="rolecall-certs-"))
        self._certs = Path(directory.name)
        async with AsyncExitStack() as stack:
            try:
                for launcher in dict.fromkeys(self._launcher_of.values()):
                    await stack.enter_async_context(launcher)
                self._secret, self._tls = await anyio.to_thread.run_sync(self._credentials)
                return await self._conduct(secret=self._secret, tls=self._tls, limits=self._limits)
            finally:
                with anyio.CancelScope(shield=True):
                    await self._end_workers()
                    await anyio.to_thread.run_sync(directory.cleanup)

    async def _make_portable(self) -> None:
        """Make the application plain data, and say what nodes may import for it."""
        self._run.application = await anyio.to_thread.run_sync(portable, self._app)  # looks for modules in files
        self._policy = ImportPolicy.of(self._run.application)

    @property
    def _hosts(self) -> list[str]:
        """The addresses of this machine that workers reach, where these are more than processes of this machine."""
        return sorted({launcher.host for launcher in self._launcher_of.values()} - {LOOPBACK})

    def _credentials(self) -> tuple[bytes | None, TlsFiles | None]:
        """Return the secret of the run, and the certificate of the conductor if links leave this machine.

        The authority for it is in the directory `_certs`.
        """
        if not self._hosts:
            return new_secret(), None
        create_authority(self._certs)
        return new_secret(), issue(self._certs, self._run.conductor.home)

    # ------------------------------------------------------------------------------------------ workers

    async def _start(self) -> None:
        """Start the workers; return when all nodes have joined."""
        self._address = await self._listen()
        await self._start_workers()
        await self._conductor.all_joined(first_nodes(self._app))
        self._conductor.supervisor.restart_node = self._restart
        control = self._conductor.control(self._join)
        if self._on_control is not None:
            self._on_control(control)

    async def _listen(self) -> tuple[str, int]:
        """Listen for workers, where `--listen` says if they are not all processes of this machine."""
        given = Credentials.of().listen if self._tls is not None else None
        host = self._hosts[0] if len(self._hosts) == 1 else "0.0.0.0" if self._hosts else LOOPBACK
        host, port = parse_address(given) if given is not None else (host, 0)
        try:
            return host, parse_address(await self._links.manager.listen(host, port))[1]
        except ConfigError as error:
            if given is not None or host == LOOPBACK:
                raise
            hint = "If the workers are on another machine, pass an address that they can reach with --listen HOST:PORT"
            raise ConfigError(*str(error).rstrip(".").split(": ", 1), hint=hint) from None

    async def _start_workers(self) -> None:
        """Start the workers side by side."""
        failures: list[Exception] = []

        async def start(name: str, nodes: list[str], threads: int | None) -> None:
            try:
                await self._start_worker(name, nodes, threads)
            except Exception as error:  # raised below: a task group would wrap it
                failures.append(error)
                tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            for launcher in dict.fromkeys(self._launcher_of.values()):
                shares = self._shares([n for n in first_nodes(self._app) if self._launcher_of.get(n) is launcher])
                threads = None if max(map(len, shares), default=1) == 1 else max(1, usable_cores() // len(shares))
                for number, nodes in enumerate(shares, 1):
                    name = nodes[0] if len(nodes) == 1 else f"{launcher.kind} {number}"
                    tasks.start_soon(start, name, nodes, threads)
        for error in failures:
            raise error

    def _shares(self, names: list[str]) -> list[list[str]]:
        """Deal nodes to workers.

        Where nobody has given a number, nodes that the run cannot go on without share no worker with others, whose
        failure might end them too.
        """
        parts = [names]
        if self._count is None:
            needed = [name for name in names if not self._run.tolerates_node(name)]
            parts = [needed, [name for name in names if name not in needed]]
        most = len(names) if self._count == "each" else int(self._count or usable_cores())
        counts = [min(most, len(part)) for part in parts]
        return [part[number::count] for part, count in zip(parts, counts, strict=True) for number in range(count)]

    async def _start_worker(self, name: str, nodes: list[str], threads: int | None = None) -> None:
        worker = WorkerHost(name, nodes, self._launcher_of[nodes[0]])
        worker.threads = threads
        self._workers.update(dict.fromkeys(nodes, worker))
        self._run.process_of.update(dict.fromkeys(nodes, worker))
        if self._tls is not None:
            for node in nodes:
                await anyio.to_thread.run_sync(self._certify, node)
        try:
            await worker.launcher.start(worker, self._config(worker, threads))
        finally:
            if worker.id is None:  # it was refused, and may be tried again
                worker.over.set()
        self._node.spawn(partial(self._watch, worker, threads), f"end of {name}")

    def _certify(self, node: str) -> None:
        """Issue the certificate of a node, unless it has come before."""
        if not (self._certs / f"{node}.pem").exists():
            issue(self._certs, node)

    async def _join(self, name: str) -> None:
        """Start a worker for a node that joins later, or comes again after it was lost."""
        former = self._workers.get(name)
        require_joiner(self._app, name, () if former is not None and former.over.is_set() else self._workers)
        if name not in self._launcher_of:
            raise not_ours(name)
        await self._start_late(name, [name], former)

    async def _start_late(
        self, name: str, nodes: list[str], former: WorkerHost | None, threads: int | None = None
    ) -> None:
        """Start a worker while the run goes on; return when its nodes have their roles."""
        if former is not None:
            with anyio.move_on_after(LAST_WORDS_S):
                await former.output.ended()
            former.output.close()
        await self._conductor.expect(nodes)
        await self._start_worker(name, nodes, threads)
        await self._conductor.all_joined(nodes)
        for node in nodes:
            await self._conductor.admitted(node)

    async def _restart(self, node: str) -> None:
        """Start a lost node again, in one worker with those of its former one whose roles are being restarted."""
        if node not in self._workers:  # somebody else has started it
            return
        former = self._workers[node]
        async with self._restarting[former.name]:
            if self._workers[node] is not former:
                return
            await self._kill(former)
            with anyio.move_on_after(EXIT_S):  # if its machine is gone, the other nodes refuse it anyway
                await former.ended()
            wanted = self._conductor.supervisor.nodes_to_restart() | {node}
            nodes = [name for name in former.nodes if self._workers[name] is former and name in wanted]
            name = former.name if nodes == former.nodes else nodes[0]  # the others may get a worker of their own
            await self._start_late(name, nodes, former, former.threads)

    async def _replace(self, worker: WorkerHost, threads: int | None) -> None:
        """Start the nodes of a worker that has ended anew, where its launcher does so and the run goes on."""
        most = worker.launcher.replacements
        if self._replaced[worker.name] >= most:
            return
        await anyio.sleep(REPLACE_S)
        behind = {role.home for role in self._run.lockstep_mains}  # their peers would wait for them in a later round
        by_policy = {node for node in worker.nodes if self._run.policies.restarts_any_of(node)}
        behind -= by_policy
        nodes = [node for node in worker.nodes if self._workers[node] is worker and node not in behind | by_policy]
        if self._is_over or self._run.failure is not None or self._run.stop.is_set():
            return
        for node in sorted(behind.intersection(worker.nodes)):
            self._run.log("warning", node, "it is not replaced: it has a main routine without `lockstep = False`")
        if not nodes:
            return
        self._replaced[worker.name] += 1
        count = f"{self._replaced[worker.name]} of at most {most} times"
        self._run.log("warning", worker.name, f"its {worker.launcher.kind} is replaced ({count})")
        try:
            await self._start_late(worker.name, nodes, worker, threads)
        except Exception as error:
            self._run.log("error", worker.name, f"it could not be replaced: {error}")

    def _config(self, worker: WorkerHost, threads: int | None) -> WorkerConfig:
        host, port = self._address
        return WorkerConfig(
            nodes=worker.nodes,
            secret=self._secret,
            conductor=str(self._run.conductor),
            address=format_address(worker.launcher.host if is_wildcard(host) else host, port),
            policy=self._policy,
            limits=self._limits,
            compute_threads=threads and (self._app.limits.compute_threads or threads),
            log_levels=log_levels(),
            certs=str(self._certs) if self._tls is not None else None,
        )

    async def _end_workers(self) -> None:
        """Wait until all workers whose nodes have joined have ended by themselves, and kill the others."""
        workers = list(dict.fromkeys(self._workers.values()))
        for worker in workers:
            if worker.joined != set(worker.nodes):
                await self._kill(worker)
        with anyio.move_on_after(EXIT_S):
            for worker in workers:
                await worker.ended()
        for worker in workers:
            if worker.id is not None and not worker.over.is_set():
                text = f"its {worker.launcher.kind} did not end within {EXIT_S:g} s after its roles, and was killed"
                self._run.log("warning", worker.name, f"{text}: look at its threads and `atexit` functions")
            await self._kill(worker)
        with anyio.move_on_after(EXIT_S):
            for worker in workers:
                await worker.ended()
                await worker.output.ended()
        for worker in workers:
            worker.output.close()

    async def _kill(self, worker: WorkerHost) -> None:
        if worker.id is not None and not worker.over.is_set():
            try:
                await worker.launcher.kill(worker)
            except RolecallError:  # it has ended, and its nodes with it
                pass

    # ------------------------------------------------------------------------------------------ events

    def _joined(self, peer: str) -> None:
        if peer in self._workers:
            self._workers[peer].joined.add(peer)
        super()._joined(peer)

    def _silent(self, link: Link, silent_s: float, is_over: bool) -> None:
        """Report the silence of a worker once, not for each of its nodes."""
        worker = self._workers.get(link.peer.name)
        if worker is not None:
            if worker.silent_node != (link.peer.name if is_over else None):
                return
            worker.silent_node = None if is_over else link.peer.name
        super()._silent(link, silent_s, is_over)

    def _cut_off(self, peer: str, why: str) -> None:
        """Kill the worker of a node that cannot be reached."""
        if peer in self._workers and peer in self._workers[peer].joined:
            self._node.spawn(partial(self._kill, self._workers[peer]), f"kill {peer}")
        super()._cut_off(peer, why)

    async def _watch(self, worker: WorkerHost, threads: int | None) -> None:
        """Declare the nodes of a worker that ends lost, with how it ended and its last lines as the reason."""
        await worker.over.wait()
        if self._is_over:
            return
        with anyio.move_on_after(LAST_WORDS_S):
            await worker.output.ended()
        why, last = f"its {worker.launcher.kind} {worker.id} {worker.end}", worker.output.last_words
        why = f"{why}; its last output: {' | '.join(last)}" if last else why
        if "SIGSEGV" in worker.end:
            why += ". Writing to received tensors, as through torch.from_numpy, causes this: `params.torch()` copies"
        for node in worker.nodes:
            if self._workers[node] is worker:
                self._conductor.lose(node, why)
        await self._replace(worker, threads)
