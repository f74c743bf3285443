"""Engines that start workers: processes or containers, each of which hosts one or many nodes of the application."""

from __future__ import annotations

import itertools
from abc import abstractmethod
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Protocol, Self

import anyio
import anyio.to_thread

from rolecall.app.definitions import hash_definitions
from rolecall.app.importing import ImportPolicy
from rolecall.app.population import samples_of
from rolecall.app.portable import portable
from rolecall.app.structure import first_nodes
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.engines.conductor.connections import AgentFailed
from rolecall.engines.conductor.dormant import dormant_nodes
from rolecall.engines.conductor.run_state import RunResult, RunState, not_deployed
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

PEER_FILES: Final = 4
"""Open files in this process for a host: its output, its errors, its link, and the socket by which memory is shared."""
OWN_FILES: Final = 24
LAST_WORDS_S: Final = 0.2
"""How long what a worker wrote before it ended may take to arrive."""
LOOPBACK: Final = "127.0.0.1"
EXIT_S: Final = 10.0
"""How long a worker may take to end when all its roles have: for its threads, and for what it does at exit."""
REPLACE_S: Final = 1.0
"""The pause before a worker is replaced, in which the other nodes learn of its loss."""


class WorkerHost:
    """A process or container with one or many nodes, which end with it; `id` is set once it has started.

    Its nodes share the links of a `host`; without one, each has its own.
    """

    def __init__(self, name: str, nodes: list[str], launcher: Launcher, host: str | None = None) -> None:
        self.name, self.nodes, self.launcher, self.host = name, nodes, launcher, host
        self.output = Output(name, nodes, host or "")
        self.peers = nodes if host is None else [host]
        self.id: str | None = None
        self.threads: int | None = None
        """How many threads its nodes share; with None, each has its own."""
        self.end = ""
        """How it ended, once it has, such as "ended with exit code 1"."""
        self.joined: set[str] = set()
        """Those of its `peers` that have joined."""
        self.silent_node: str | None = None
        """The peer whose silence has been reported for all."""
        self.over = anyio.Event()

    async def ended(self) -> None:
        """Wait until it has ended, if it ever began."""
        if self.id is not None:
            await self.over.wait()


class Launcher(Protocol):
    """Starts workers of one kind; entered once the application is known, and left when all workers have ended."""

    kind: str
    """The kind of its workers, such as "process" or "pod"."""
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

    _exit_delay_s = 0.0
    """How long it may take to learn that a worker has ended."""

    def __init__(self, run: RunState, on_control: OnControl | None = None, *, workers: int | str | None = None) -> None:
        super().__init__(run, on_control)
        self._workers: dict[str, WorkerHost] = {}  # by node
        self._peers: dict[str, WorkerHost] = {}  # by the name under which they join
        self._starting: set[str] = set()  # nodes whose worker is being started during the run
        self._samples = samples_of(self._app)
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
        self._launcher_of = self._launchers()
        self._planned = await anyio.to_thread.run_sync(self._plan_workers)
        count = sum(len(nodes) if self._app.emulate_network else 1 for _, nodes, _ in self._planned)
        first = first_nodes(self._app)
        count += len(first) - sum(len(nodes) for _, nodes, _ in self._planned)  # those that somebody else starts
        self._first_peers = count, "nodes" if count == len(first) else "workers"
        what = "{:,} {}".format(*self._first_peers)
        await anyio.to_thread.run_sync(check_descriptors, count * PEER_FILES + OWN_FILES, what)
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

    async def _make_portable(self, *, folds: bool = True) -> None:
        """Make the application plain data, and say what nodes may import for it."""
        make = partial(portable, self._app, folds=folds)
        self._run.application = await anyio.to_thread.run_sync(make)  # looks for modules in files
        self._policy = ImportPolicy.of(self._run.application)
        self._run.definitions = await anyio.to_thread.run_sync(hash_definitions, self._run.application)

    @property
    def _hosts(self) -> list[str]:
        """The addresses of this machine that workers reach, where these are more than processes of this machine."""
        return sorted({launcher.host for launcher in set(self._launcher_of.values())} - {LOOPBACK})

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
        self._links.manager.require_links(*self._first_peers)
        self._address = await self._listen()
        dormant = self._conductor.dormant = await anyio.to_thread.run_sync(self._choose_dormant)
        self._conductor.places.open_dormant = self._conductor.note_opened
        awake = [name for name in first_nodes(self._app) if name not in dormant]
        await anyio.to_thread.run_sync(self._store_arrays)  # while the launchers get ready
        await self._start_workers()
        awake = await self._wait_for_nodes(awake)
        try:
            await self._linked.tell_places(awake)  # so that the control handle can reach dormant nodes
        except AgentFailed as failed:
            raise not_deployed(failed.node, failed.error) from failed.error
        self._conductor.supervisor.restart_node = self._restart
        control = self._conductor.control(self._join)
        if self._on_control is not None:
            self._on_control(control)

    async def _wait_for_nodes(self, awake: list[str]) -> list[str]:
        """Wait until the run can start; return those of the nodes that it starts with."""
        await self._conductor.all_joined(awake)
        return awake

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
            for planned in self._planned:
                tasks.start_soon(start, *planned)
        for error in failures:
            raise error

    def _plan_workers(self) -> list[tuple[str, list[str], int | None]]:
        """Deal the first nodes to workers; return the name, the nodes and the compute threads of each."""
        planned: list[tuple[str, list[str], int | None]] = []
        first, wanted = first_nodes(self._app), self._count or self._default_workers()
        for launcher in dict.fromkeys(self._launcher_of.values()):
            number = 0
            for part in self._separate([name for name in first if self._launcher_of.get(name) is launcher]):
                count = len(part) if wanted == "each" else min(len(part), int(wanted))
                for nodes in (part[start::count] for start in range(count)):
                    number += 1
                    threads = None if count == len(part) else self._share_threads(count)
                    planned.append((nodes[0] if len(nodes) == 1 else f"{launcher.kind} {number}", nodes, threads))
        return planned

    def _default_workers(self) -> int:
        """Return how many workers share a group of nodes if `workers` is not given."""
        return usable_cores()

    def _share_threads(self, workers: int) -> int | None:
        """Return the compute threads of each of some workers; None leaves that to the launcher."""
        cores = usable_cores()
        # Twice its share: a worker that gets more of a round's clients uses the cores that others leave.
        return max(1, min(cores, 2 * cores // workers))

    def _separate(self, names: list[str]) -> list[list[str]]:
        """Return groups of nodes that share no worker.

        Unless `workers` is given, the nodes that the run needs are kept from the others, whose failure might end them.
        """
        if self._count is not None:
            return [names]
        is_tolerated = cache(self._run.tolerates_node)
        parts: list[list[str]] = [[], []]
        for name in names:
            parts[is_tolerated(self._samples.get(name, name))].append(name)
        return parts

    def _choose_dormant(self) -> dict[str, tuple[str, ...]]:
        """Return the nodes that their hosts open on demand. Each host starts one of each kind at once."""
        shared = [] if self._app.emulate_network else [nodes for _, nodes, _ in self._planned if len(nodes) > 1]
        possible = dormant_nodes(self._run) if shared else {}
        kinds_of = cache(lambda sample: tuple(hosting.kind for hosting in self._run.deployed.hostings[sample]))
        found: dict[str, tuple[str, ...]] = {}
        for nodes in shared:
            firsts = {self._samples.get(node): node for node in reversed(nodes)}
            awake = {kinds_of(sample): node for sample, node in firsts.items() if sample is not None}
            found |= {node: possible[node] for node in nodes if node in possible}
            for node in awake.values():
                found.pop(node, None)
        return found

    def _store_arrays(self) -> None:
        """Copy the large arrays that hosts on this machine will map."""
        for _, nodes, _ in () if self._app.emulate_network else self._planned:
            if len(nodes) > 1 and self._launcher_of[nodes[0]].host == LOOPBACK:
                self._linked.array_files.take_out(self._run.tables_for(nodes))

    async def _start_worker(self, name: str, nodes: list[str], threads: int | None, *, is_late: bool = False) -> None:
        launcher = self._launcher_of[nodes[0]]
        is_shared = len(nodes) > 1 and not self._app.emulate_network  # an emulated line belongs to one node
        worker = WorkerHost(name, nodes, launcher, self._name_host(launcher.kind) if is_shared else None)
        worker.threads = threads
        own = dict.fromkeys(nodes, worker)
        self._workers |= own
        self._run.process_of |= own
        for peer in worker.peers:
            self._peers[peer] = worker
            placed, is_here = nodes if is_shared else [peer], launcher.host == LOOPBACK
            self._linked.add_host(peer, placed, is_late=is_late, is_on_this_machine=is_here)
        for peer in worker.peers if self._tls is not None else ():
            await anyio.to_thread.run_sync(self._certify, peer)
        try:
            await launcher.start(worker, self._config(worker, threads))
        finally:
            if worker.id is None:  # it was refused, and may be tried again
                worker.over.set()
        self._node.spawn(partial(self._watch, worker, threads), f"end of {name}")

    def _name_host(self, kind: str) -> str:
        """Return a name that no node has, and that no host has had: a host that is lost never returns."""
        names = (f"{kind}-{number}" for number in itertools.count(1))
        return next(name for name in names if name not in self._peers and name not in self._app.nodes)

    def _certify(self, peer: str) -> None:
        """Issue the certificate of a host, unless it has come before."""
        if not (self._certs / f"{peer}.pem").exists():
            issue(self._certs, peer)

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
        conductor = self._conductor
        await conductor.expect(nodes)
        asleep = {node: conductor.lost_dormant.pop(node) for node in nodes if node in conductor.lost_dormant}
        if len(asleep) == len(nodes):
            del asleep[nodes[0]]
        conductor.dormant.update(asleep)
        awake = [node for node in nodes if node not in asleep]
        self._starting.update(awake)
        try:
            await self._start_worker(name, nodes, threads, is_late=True)
            await conductor.all_joined(awake)
            for node in awake:
                await conductor.admitted(node)
        finally:
            self._starting.difference_update(awake)

    async def _restart(self, node: str) -> None:
        """Start a lost node again, in one worker with those of its former one whose roles are being restarted."""
        if node not in self._workers:  # somebody else has started it
            return
        former = self._workers[node]
        async with self._restarting[former.name]:
            if self._workers[node] is not former or node in self._starting or self._conductor.has_joined(node):
                return  # it was restarted together with another node
            await self._kill(former)
            with anyio.move_on_after(EXIT_S):  # if its machine is gone, the other nodes refuse it anyway
                await former.ended()
            wanted = self._conductor.supervisor.nodes_to_restart() | {node}
            alike = {self._samples.get(name) for name in wanted}
            wanted.update(name for name in self._conductor.lost_dormant if self._samples[name] in alike)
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
        is_restarted = cache(self._run.policies.restarts_any_of)
        by_policy = {node for node in worker.nodes if is_restarted(self._samples.get(node, node))}
        behind -= by_policy
        excluded = behind | by_policy
        nodes = [node for node in worker.nodes if self._workers[node] is worker and node not in excluded]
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
            nodes=[node for node in worker.nodes if node not in self._conductor.dormant],
            host=worker.host,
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
            if worker.joined != set(worker.peers):
                await self._kill(worker)
        with anyio.move_on_after(EXIT_S + self._exit_delay_s):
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
        if peer in self._peers:
            self._peers[peer].joined.add(peer)
        super()._joined(peer)

    def _silent(self, link: Link, silent_s: float, is_over: bool) -> None:
        """Report the silence of a worker once, not for each of its nodes."""
        worker = self._peers.get(link.peer.name)
        if worker is not None:
            if worker.silent_node != (link.peer.name if is_over else None):
                return
            worker.silent_node = None if is_over else link.peer.name
        super()._silent(link, silent_s, is_over)

    def _cut_off(self, peer: str, why: str) -> None:
        """Kill the worker of a node that cannot be reached."""
        if peer in self._peers and peer in self._peers[peer].joined:
            self._node.spawn(partial(self._kill, self._peers[peer]), f"kill {peer}")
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
        self._conductor.lose_together([node for node in worker.nodes if self._workers[node] is worker], why)
        await self._replace(worker, threads)
