"""Prints the events of a watch on the test cluster, through a proxy that breaks its connection and lets it expire."""
# ruff: noqa: T201

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing

from aiohttp import test_utils, web

from rolecall.engines.launchers.kubernetes.api import connect


class FaultyProxy:
    def __init__(self, client):
        self.client, self.expires, self.watches = client, False, asyncio.Queue()

    async def forward(self, request):
        query = dict(request.query)
        if "watch" in query and self.expires:
            self.expires = False  # the server itself expires a version only after minutes
            print("expired")
            status = {"kind": "Status", "metadata": {}, "status": "Failure", "reason": "Expired", "code": 410}
            return web.Response(text=json.dumps({"type": "ERROR", "object": status}) + "\n")
        url = self.client.configuration.host + request.path
        async with await self.client.rest_client.request("GET", url, query, _preload_content=False) as source:
            response = web.StreamResponse(status=source.status)
            await response.prepare(request)
            if "watch" in query:
                self.watches.put_nowait(request.transport)
            async for line in source.content:
                await response.write(line)
        return response


async def main():
    async def create(name):
        await api.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"x": "y"}}})

    async def show(count):
        for _ in range(count):
            event, item = await anext(events)
            print(event, item["metadata"]["name"])

    async with connect() as api, connect() as watcher:
        proxy = FaultyProxy(api.client)
        async with test_utils.RawTestServer(proxy.forward) as server:
            watcher.client.configuration.host = str(server.make_url("/"))
            async with aclosing(watcher.watch("ConfigMap", {"x": "y"})) as events:
                for name in "abcd":
                    await create(name)
                    await show(1)

                (await proxy.watches.get()).abort()
                await api.delete("ConfigMap", "a")
                await show(1)

                (await proxy.watches.get()).abort()
                proxy.expires = True
                await api.delete("ConfigMap", "b")
                await api.patch("ConfigMap", "c", {"data": {"key": "value"}})
                await create("e")
                await show(3)

                await api.delete("ConfigMap", "d")
                await show(1)


if __name__ == "__main__":
    asyncio.run(main())
