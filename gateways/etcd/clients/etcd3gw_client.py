"""The examples from the documentation of etcd3gw: keys, a transaction, a lease, a lock, and a watch."""

import sys
import threading

from etcd3gw import Etcd3Client

host, port = sys.argv[1].split(":")
client = Etcd3Client(host=host, port=int(port), timeout=10)

assert client.status()["version"]
assert client.members()
client.put("gw/foo", "bar")
assert client.get("gw/foo") == [b"bar"], client.get("gw/foo")
client.put("gw/foo2", "bar2")
values = [value for value, _ in client.get_prefix("gw/foo")]
assert values == [b"bar", b"bar2"], values
assert client.replace("gw/foo", "bar", "baz")
assert not client.replace("gw/foo", "bar", "never")
assert client.create("gw/new", "1")
assert not client.create("gw/new", "2")

lease = client.lease(ttl=100)
client.put("gw/lease", "kept", lease=lease)
assert lease.keys() == [b"gw/lease"], lease.keys()
assert 90 <= lease.ttl() <= 100, lease.ttl()
assert 90 <= lease.refresh() <= 100
assert lease.revoke()
assert client.get("gw/lease") == []

with client.lock("gw-lock", ttl=10) as lock:
    assert lock.is_acquired()
assert not lock.is_acquired()

events, cancel = client.watch("gw/watched")
seen = threading.Timer(0.2, lambda: client.put("gw/watched", "now"))
seen.start()
event = next(iter(events))
assert event["kv"]["value"] == b"now", event
cancel()
assert client.delete("gw/foo")
assert not client.delete("gw/foo")
print("etcd3gw: keys, transactions, leases, locks and watches")
