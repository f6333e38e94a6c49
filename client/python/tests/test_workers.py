"""Workers share a lock, a counter and a watch while machines are killed, frozen and partitioned."""

import itertools
import os
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from cluster import URLS, Cluster, wait_until

from quorate import Client, LockHeld, LockLost, OutcomeUnknown, Unavailable

LOCK_TTL = 3


@dataclass
class Turn:
    """The time for which a worker believed that it held the lock."""

    start: float
    end: float
    token: int


class Workers:
    def __init__(self) -> None:
        self.stop = threading.Event()
        self.turns: list[Turn] = []
        self.sums: list[int] = []
        self.errors: list[str] = []

    def count(self, db: Client) -> None:
        while not self.stop.wait(0.05):
            try:
                self.sums.append(db.add("shop/count"))
            except (OutcomeUnknown, Unavailable) as error:
                self.errors.append(f"add {type(error).__name__}")

    def take_turns(self, db: Client, holds_for: float) -> None:
        while not self.stop.is_set():
            try:
                with db.lock("shop/job", ttl=LOCK_TTL, wait=8) as lock:
                    turn = None
                    until = time.monotonic() + holds_for
                    # Read the clock first: the lock was still held at that time.
                    while (now := time.monotonic()) < until and not lock.is_lost:
                        if turn is None:
                            self.turns.append(turn := Turn(now, now, lock.token))
                        turn.end = now
                        time.sleep(0.01)
                    db.write("shop/token", str(lock.token), require=lock)
            except (LockHeld, LockLost, OutcomeUnknown, Unavailable) as error:
                self.errors.append(f"lock {type(error).__name__}")

    def wait_for_progress(self) -> None:
        sums, turns = len(self.sums), len(self.turns)
        wait_until("the workers progress", lambda: len(self.sums) > sums + 5 and len(self.turns) > turns)


def test_workers_share_a_lock_a_counter_and_a_watch(cluster: Cluster, db: Client) -> None:
    seed = int(os.environ.get("QUORATE_SEED", 1))
    print(f"QUORATE_SEED={seed}")
    rng = random.Random(seed)
    workers = Workers()
    seen: list[list[tuple[str, int]]] = [[], [], []]

    def follow(db: Client, changes: list[tuple[str, int]], started: threading.Barrier) -> None:
        watch = db.watch(prefix="shop/")
        started.wait(60)
        for change in watch:
            changes.append((change.key, int(change.value or 0)))

    clients = [cluster.client(URLS[first:] + URLS[:first]) for first in range(3)]
    # These know only one machine, so they lose the lock when that fails.
    lonely = [cluster.client([url]) for url in URLS]
    with ThreadPoolExecutor(20) as threads:
        try:
            started = threading.Barrier(4)
            watchers = [threads.submit(follow, *pair, started) for pair in zip(clients, seen, strict=True)]
            started.wait(60)
            tasks = [threads.submit(workers.count, client) for client in clients]
            tasks += [threads.submit(workers.take_turns, client, 0.2) for client in clients]
            tasks += [threads.submit(workers.take_turns, client, 1.0) for client in lonely]
            kinds = itertools.cycle([cluster.killed, cluster.frozen, cluster.unplugged, cluster.cut_from_peers])
            for fault in itertools.islice(kinds, int(os.environ.get("QUORATE_FAULTS", 4))):
                cluster.wait_whole()
                with fault(rng.choice([cluster.coordinator(), rng.randrange(3)])):
                    time.sleep(rng.uniform(0.5, LOCK_TTL + 2))
                    workers.wait_for_progress()
            workers.stop.set()
            for task in tasks:
                task.result()
            cluster.wait_whole()
            # An addition with an unknown outcome may still be applied, so compare up to one last addition.
            last = db.add("shop/count")
            wait_until("the watches are complete", lambda: all(("shop/count", last) in changes for changes in seen))
        finally:
            workers.stop.set()
            for client in clients + lonely:
                client.close()
        for watcher in watchers:
            watcher.result()

    errors = Counter(workers.errors)
    print(f"{len(workers.turns)} turns, {len(workers.sums)} acknowledged additions, counter {last - 1}, {dict(errors)}")
    turns = sorted(workers.turns, key=lambda turn: turn.start)
    for before, after in itertools.pairwise(turns):
        assert before.end < after.start and before.token < after.token
    assert len(set(workers.sums)) == len(workers.sums)
    assert len(workers.sums) <= last - 1 <= len(workers.sums) + errors["add OutcomeUnknown"]
    seen = [changes[: changes.index(("shop/count", last)) + 1] for changes in seen]
    assert seen[0] == seen[1] == seen[2]
    assert [value for key, value in seen[0] if key == "shop/count"] == list(range(1, last + 1))
    tokens = [value for key, value in seen[0] if key == "shop/token"]
    assert tokens and tokens == sorted(set(tokens))
