"""Each promise under the one fault that tests it."""

import contextlib
import itertools
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from unittest import mock

import httpx
import pytest
from cluster import URLS, Cluster, wait_until

from quorate import Change, Client, Compacted, ConditionFailed, Invalid, LockHeld, LockLost, OutcomeUnknown, Unavailable


def test_a_change_that_was_not_sent_goes_to_another_machine(cluster: Cluster) -> None:
    for fault in (cluster.killed, cluster.frozen, cluster.unplugged):
        cluster.wait_whole()
        with fault(0):
            cluster.root("write", "shop/failover", "done")
            with cluster.client() as db:
                count = db.add("shop/count")
    assert count == 3


def test_a_change_that_was_sent_is_not_repeated(cluster: Cluster) -> None:
    db = cluster.client(timeout=3)
    db.add("shop/count")
    with cluster.frozen(0):
        with pytest.raises(OutcomeUnknown):
            db.add("shop/count")
        assert cluster.client(URLS[1:]).read("shop/count") == "1"
        # The client has left that machine.
        assert db.add("shop/count") == 2


def test_a_read_and_a_watch_leave_a_machine_that_hangs(cluster: Cluster, db: Client) -> None:
    changes = cluster.client().watch("shop/k", timeout=60)
    assert db.read("shop/k") is None
    with cluster.frozen(0):
        cluster.root("write", "shop/k", "v")
        assert db.read("shop/k") == "v"
        assert next(changes).value == "v"


def test_an_outage_is_reported_with_each_machine() -> None:
    with pytest.raises(Unavailable, match=r":1: .*:2: "):
        Client("http://127.0.0.1:1,http://127.0.0.1:2", timeout=0.5).write("k", "v")


def test_a_watch_reports_compaction(cluster: Cluster, db: Client) -> None:
    revision = db.write("shop/k", "1")
    db.write("shop/k", "2")
    db.write("shop/k", "3")
    cluster.root("purge", "--yes")
    with pytest.raises(Compacted):
        next(db.watch("shop/k", after=revision, timeout=30))


def test_a_watch_ends_at_its_timeout_or_from_another_thread(db: Client) -> None:
    started = time.monotonic()
    assert list(db.watch("shop/k", timeout=0.2)) == []
    changes = db.watch("shop/k", initial=True)
    threading.Timer(0.2, db.close).start()
    assert list(changes) == []
    assert time.monotonic() - started < 4


def test_an_interrupted_watch_continues(db: Client) -> None:
    changes = db.watch("shop/k", timeout=30)
    # A background job starts with this signal ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGINT]).start()
    with pytest.raises(KeyboardInterrupt):
        next(changes)
    db.write("shop/k", "v")
    assert next(changes).value == "v"


def test_an_interrupted_call_of_a_watch_consumes_no_change(db: Client) -> None:
    changes = db.watch("shop/k", timeout=30)
    db.write("shop/k", "first")
    db.write("shop/k", "second")
    with mock.patch.object(Change, "from_json", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        next(changes)
    assert next(changes).value == "first"


def test_closing_lets_the_changes_in_flight_finish(cluster: Cluster, db: Client) -> None:
    def count() -> None:
        with pytest.raises(Invalid, match="closed"):
            while True:
                db.add("shop/count")

    with ThreadPoolExecutor(8) as threads:
        tasks = [threads.submit(count) for _ in range(8)]
        wait_until("they count", lambda: int(db.read("shop/count") or 0) > 50)
        db.close()
        assert [task.exception() for task in tasks] == [None] * 8


def test_a_holder_that_is_cut_off_is_told_before_the_next_one_begins(cluster: Cluster) -> None:
    machine = (cluster.coordinator() + 1) % 3
    first = cluster.client([URLS[machine]]).lock("shop/job", ttl=3)
    others = cluster.client([url for url in URLS if url != URLS[machine]])
    assert not first.wait_lost(4)
    with pytest.raises(LockHeld):
        others.lock("shop/job", wait=0.2)
    with cluster.unplugged(machine), ThreadPoolExecutor() as threads:
        told = threads.submit(lambda: first.wait_lost(30) and time.monotonic())
        with others.lock("shop/job") as second:
            assert told.done() and time.monotonic() - told.result() > 0.3
            assert second.token > first.token


def test_a_lock_and_its_waiter_outlast_a_machine_that_hangs(cluster: Cluster, db: Client) -> None:
    with ThreadPoolExecutor() as threads, db.lock("shop/job") as lock:
        waiter = threads.submit(cluster.client().lock, "shop/job")
        wait_until("it waits", lambda: "awaited" in cluster.root("lock", "--list"))
        with cluster.frozen(0):
            assert not lock.wait_lost(11)
            assert not waiter.done()
            lock.unlock()
            waiter.result(30).unlock()


def test_a_waiter_leaves_a_machine_that_has_fallen_behind(cluster: Cluster) -> None:
    machine = (cluster.coordinator() + 1) % 3
    db = cluster.client(URLS[machine:] + URLS[:machine])
    db.read("shop/mode")
    with cluster.deaf(machine):
        started = time.monotonic()
        db.lock("shop/job", wait=40).unlock()
        assert time.monotonic() - started < 30


def test_an_interrupt_anywhere_in_a_request_hangs_nothing(db: Client) -> None:
    def interrupt(at: int) -> None:
        """Raises an exception when a function of httpcore returns, as a signal handler would."""
        returns = itertools.count()

        def hook(frame: FrameType, event: str, _: object) -> None:
            if event == "return" and "httpcore" in frame.f_code.co_filename and next(returns) == at:
                raise KeyboardInterrupt

        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(hook)
            db.read("shop/mode")
        sys.setprofile(None)
        db.read("shop/mode")
        survived.append(at)

    survived: list[int] = []
    for at in range(150):
        thread = threading.Thread(target=interrupt, args=[at], daemon=True)
        thread.start()
        thread.join(20)
        assert at in survived


def test_closing_repeats_an_interrupted_release(cluster: Cluster, db: Client) -> None:
    with cluster.client() as holder:
        lock = holder.lock("shop/job", ttl=60)
        with mock.patch.object(httpx.Client, "send", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            lock.unlock()
    db.lock("shop/job", wait=0).unlock()


def test_an_interrupt_leaves_other_threads_no_held_lock_or_broken_connection(db: Client) -> None:
    def hook(frame: FrameType, event: str, _: object) -> None:
        if event == "c_return" and frame.f_code.co_name == "extract_cookies":
            raise KeyboardInterrupt

    pool = db._machines._pool()
    with contextlib.suppress(KeyboardInterrupt):
        sys.setprofile(hook)
        db.read("shop/mode")
    sys.setprofile(None)
    other = threading.Thread(target=pool.get, args=[f"{URLS[0]}/healthz"], daemon=True)
    other.start()
    other.join(20)
    assert not other.is_alive()
    with mock.patch.object(httpx.Client, "send", side_effect=AssertionError), pytest.raises(OutcomeUnknown):
        db.write("shop/mode", "on")


def test_an_operator_can_take_a_lock_away(cluster: Cluster, db: Client) -> None:
    with ThreadPoolExecutor() as threads, pytest.raises(LockLost, match="operator"), db.lock("shop/job", ttl=4) as lock:
        threads.submit(cluster.root, "lock", "--break", "shop/job")
        assert lock.wait_lost(30)


def test_the_cluster_refuses_a_change_whose_lock_is_gone(cluster: Cluster, db: Client) -> None:
    for if_absent in (False, True):
        lock = db.lock("shop/job", ttl=3600)
        db.write("shop/other", "v")
        with pytest.raises(ConditionFailed):
            db.write("shop/other", "v", if_absent=True, require=lock)
        cluster.root("lock", "--break", "shop/job", "--wait", "0")
        assert not lock.is_lost
        with pytest.raises(LockLost):
            db.write("shop/k", "v", if_absent=if_absent, require=lock)
        assert db.read("shop/k") is None
