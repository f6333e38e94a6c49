"""Takes the lock `report`, and writes a key on the condition that it still holds the lock."""

import json
import os
import sys
import threading
import time
from urllib.request import Request, urlopen

URL = os.environ.get("QUORATE_URL", "http://127.0.0.1:4780")


def call(method, path, body=None, timeout=15):
    data = None if body is None else json.dumps(body).encode()
    request = Request(f"{URL}/v1/{path}", data, {"Content-Type": "application/json"}, method=method)
    with urlopen(request, timeout=timeout) as response:
        return json.loads(response.read() or "null")


def renew(lease):
    while True:
        time.sleep(3)
        try:
            call("POST", f"leases/{lease}/renew", timeout=3)
        except OSError as error:
            print(f"cannot renew the lease: {error}", file=sys.stderr)


# If this process dies or hangs, the lock is released ten seconds later.
lease = call("POST", "leases", {"ttl": "10s", "key": "locks/report/"})["id"]
threading.Thread(target=renew, args=[lease], daemon=True).start()
try:
    lock = call("POST", f"locks/report?lease={lease}&wait=1m", timeout=75)
    # Pass this fencing token to any other system that the lock protects. That system must reject older tokens.
    result = call("POST", "txn", {
        "if": [{"key": lock["key"], "created": lock["token"]}],
        "then": [{"write": {"key": "report/token", "value": str(lock["token"])}}],
    })
    if not result["held"]:
        sys.exit("the lock was lost, so nothing was written")
    print(f"wrote the report with token {lock['token']}")
finally:
    call("DELETE", f"leases/{lease}")
