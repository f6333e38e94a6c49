"""OpenStack's tooz: locks and group membership, and their expiry."""

import sys
import time

from tooz import coordination

from common import say, wait

TTL = 3


def member(name, endpoint):
    it = coordination.get_coordinator(f"etcd3+http://{endpoint}?lock_timeout={TTL}&membership_timeout={TTL}", name)
    it.start(start_heart=True)
    return it


ann, bob = map(member, (b"ann", b"bob"), sys.argv[1].split(","))
ann.create_group(b"workers").get()
ann.join_group(b"workers", {"zone": "a"}).get()
bob.join_group(b"workers").get()
assert bob.get_member_capabilities(b"workers", b"ann").get() == {"zone": "a"}

held, wanted = ann.get_lock(b"job"), bob.get_lock(b"job")
assert wanted.acquire(blocking=False) and wanted.release()
assert held.acquire(blocking=False)
time.sleep(2 * TTL)
assert not wanted.acquire(blocking=False)
assert bob.get_members(b"workers").get() == {b"ann", b"bob"}
say("heartbeats keep a lock and a membership")

ann.heart.stop()
wait("a silent member has lost its lock", lambda: wanted.acquire(blocking=False))
wait("it has left its group", lambda: bob.get_members(b"workers").get() == {b"bob"})
bob.stop()
