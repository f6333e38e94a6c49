"""Takes the lock `report`, and writes a key on the condition that it still holds the lock."""

import sys
import threading
import time
from contextlib import suppress

from quorate import Refused, call


def renew(lease):
    while True:
        time.sleep(3)
        try:
            call("POST", f"leases/{lease}/renew", timeout=2)
        except (OSError, Refused) as error:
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
    # The lease may be gone already.
    with suppress(Refused):
        call("DELETE", f"leases/{lease}")
