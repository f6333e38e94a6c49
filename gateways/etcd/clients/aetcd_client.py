"""The examples from the documentation of aetcd: keys, a transaction, a lease, a lock, and a watch."""

import asyncio
import sys

import aetcd

host, port = sys.argv[1].split(":")


async def main():
    async with aetcd.Client(host=host, port=int(port), timeout=10) as client:
        await client.put(b"ae/foo", b"bar")
        found = await client.get(b"ae/foo")
        assert found.value == b"bar" and found.version == 1, found
        assert await client.get(b"ae/nothing") is None
        assert await client.replace(b"ae/foo", b"bar", b"baz")
        assert not await client.replace(b"ae/foo", b"bar", b"never")
        found = [item.key for item in await client.get_prefix(b"ae/")]
        assert found == [b"ae/foo"], found

        done, answers = await client.transaction(
            compare=[client.transactions.value(b"ae/foo") == b"baz"],
            success=[client.transactions.put(b"ae/txn", b"yes")],
            failure=[client.transactions.put(b"ae/txn", b"no")],
        )
        assert done, answers
        assert (await client.get(b"ae/txn")).value == b"yes"

        lease = await client.lease(100)
        await client.put(b"ae/lease", b"kept", lease=lease)
        assert await lease.keys() == [b"ae/lease"]
        await lease.refresh()
        await lease.revoke()
        assert await client.get(b"ae/lease") is None

        async with client.lock(b"ae-lock", ttl=10) as lock:
            assert await lock.is_acquired()

        watch = await client.watch(b"ae/watched")
        await client.put(b"ae/watched", b"now")
        async for event in watch:
            assert event.kv.value == b"now", event
            await watch.cancel()
            break

        assert await client.delete(b"ae/foo")
        status = await client.status()
        assert status.version, status
        print("aetcd: keys, transactions, leases, locks and watches")


asyncio.run(asyncio.wait_for(main(), 60))
