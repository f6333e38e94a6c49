"""Takes the lock `report`, and writes a key on the condition that it still holds the lock."""

from quorate import Client

# If this process dies or hangs, the lock is released ten seconds later.
with Client() as db, db.lock("report", ttl=10, wait=60) as lock:
    # Pass the fencing token to any other system that the lock protects. That system must reject older tokens.
    db.write("report/token", str(lock.token), require=lock)
    print(f"wrote the report with token {lock.token}")
