"""Records on their way to the conductor: in order, in batches, bounded."""

from __future__ import annotations

import anyio

from rolecall.core.records import LogLine
from rolecall.engines.node.reports import BATCH_RECORDS, Reported, ReportQueue


def line(number: int) -> LogLine:
    return LogLine(0.0, "info", "n/role", str(number))


def numbers(batches: list[list[Reported]]) -> list[int]:
    return [int(record.text) for batch in batches for record in batch if isinstance(record, LogLine)]


async def test_records_go_in_order_and_in_batches() -> None:
    outgoing, batches = ReportQueue(), list[list[Reported]]()
    gate = anyio.Event()

    async def send(records: list[Reported]) -> None:
        batches.append(records)
        await gate.wait()

    await outgoing.all_sent()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(outgoing.flow, send)
        outgoing.add(line(0))
        await anyio.wait_all_tasks_blocked()
        for number in range(1, BATCH_RECORDS + 2):
            outgoing.add(line(number))
        await anyio.wait_all_tasks_blocked()
        assert numbers(batches) == [0]
        gate.set()
        await outgoing.all_sent()
        assert [len(batch) for batch in batches] == [1, BATCH_RECORDS, 1]
        assert numbers(batches) == list(range(BATCH_RECORDS + 2))
        tasks.cancel_scope.cancel()


async def test_endless_logging_does_not_prolong_the_wait() -> None:
    outgoing, batches = ReportQueue(), list[list[Reported]]()

    async def send(records: list[Reported]) -> None:
        await anyio.lowlevel.checkpoint()
        batches.append(records)
        if len(batches) < 100:
            outgoing.add(line(len(batches)))

    outgoing.add(line(0))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(outgoing.flow, send)
        await outgoing.all_sent()
        tasks.cancel_scope.cancel()
    assert 2 <= len(batches) < 100


async def test_too_many_are_dropped_and_counted() -> None:
    outgoing, batches = ReportQueue(limit=3), list[list[Reported]]()

    async def send(records: list[Reported]) -> None:
        batches.append(records)

    for number in range(5):
        outgoing.add(line(number))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(outgoing.flow, send)
        await outgoing.all_sent()
        tasks.cancel_scope.cancel()
    assert numbers(batches) == [0, 1, 2]
    assert outgoing.take_dropped() == 2
    assert outgoing.take_dropped() == 0
