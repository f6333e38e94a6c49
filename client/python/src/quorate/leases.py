"""Leases and locks. Each has a thread that renews it.

The holder's promise rests on its own clock: a lease lasts at least its TTL from the moment at which a successful
renewal was *sent*. So the holder learns of a loss in time even if no machine responds, or the renewing thread hangs.
"""

import os
import threading
from collections.abc import Callable
from types import TracebackType

from .data import Duration, Json, in_url, json_fields, key_of, now, seconds, with_unit
from .errors import Error, LeaseEnded, LockHeld, LockLost, NotFound, Unavailable
from .machines import Machines, Request, StillWaiting, log, revision_of

# Fractions of the TTL: the time between renewals, and the time that a holder has left when it is told to stop.
RENEW_AFTER = 1 / 4
MARGIN = 1 / 5

# A waiter repeats its request after this many seconds, in case its machine hangs. It keeps its place in the queue.
ASK_AGAIN_AFTER = 5.0
WAIT_MAX = 3600.0


class Lease:
    """Keys that are written with a lease are deleted when it is revoked, or `ttl` after this process has died."""

    def __init__(self, machines: Machines, ttl: Duration, key: str | None, living: "set[Lease]") -> None:
        self.ttl = seconds(ttl)
        self._machines = machines
        self._living = living
        self._pid = os.getpid()
        self._ended = threading.Event()
        self._why = "no renewal has succeeded in time"
        self._check: Callable[[], str | None] = lambda: None
        self.id: str = machines.call(Request("POST", "leases", body={"ttl": with_unit(ttl), "key": key}))["id"]
        # The creation may have taken any time, for example during a failover, so count from a first renewal.
        self._safe_until = self._renew(machines.timeout)
        living.add(self)
        threading.Thread(target=self._keep_alive, name=f"quorate lease {self.id}", daemon=True).start()

    @property
    def is_lost(self) -> bool:
        """Whether the lease has ended, or could soon expire. Once true, it stays true, and renewals stop."""
        if now() >= self._safe_until:
            self._ended.set()
        return self._ended.is_set()

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until `is_lost` is true, or until the timeout. Returns `is_lost`."""
        deadline = float("inf") if timeout is None else now() + seconds(timeout)
        while not self.is_lost and now() < deadline:
            self._ended.wait(min(self._safe_until, deadline) - now())
        return self.is_lost

    def revoke(self) -> None:
        """Ends the lease, and deletes its keys. If no machine responds, the lease expires instead."""
        self._end("it was released")
        self._revoke_within(min(self.ttl, self._machines.timeout))

    def _revoke_within(self, timeout: float) -> None:
        if self not in self._living or self._pid != os.getpid():
            return
        try:
            self._living.discard(self)
            self._machines.send(self._request("DELETE", f"leases/{self.id}", timeout))
        except Error as error:
            log.warning("cannot revoke the lease %s, so it will expire: %s", self.id, error)
        except (KeyboardInterrupt, SystemExit):
            # Closing the client tries again.
            self._living.add(self)
            raise

    def __enter__(self) -> "Lease":
        return self

    def __exit__(self, *_: object) -> None:
        self.revoke()

    def _end(self, why: str) -> None:
        if not self.is_lost:
            self._why = why
            self._ended.set()

    def _request(self, method: str, path: str, timeout: float, query: Json | None = None) -> Request:
        """Several machines must get a turn before the lease expires."""
        return Request(method, path, query, timeout=timeout, silence=min(2.0, max(self.ttl / 8, 0.1)))

    def _renew(self, timeout: float) -> float:
        """Returns the time until which the holder may rely on the lease."""
        response = self._machines.send(self._request("POST", f"leases/{self.id}/renew", timeout))
        sent_at: float = response.request.extensions["quorate_sent_at"]
        remaining_ms: int = response.json()["remaining_ms"]
        return sent_at + remaining_ms / 1000 - self.ttl * MARGIN

    def _keep_alive(self) -> None:
        pause = self.ttl * RENEW_AFTER
        while not self.wait_lost(min(pause, (self._safe_until - now()) / 2)):
            try:
                safe_until = self._renew(self._safe_until - now())
                if why := self._check():
                    self._end(why)
                elif not self.is_lost:
                    self._safe_until = safe_until
            except Unavailable:
                pass
            except Error as error:
                self._end(str(error))


class Lock:
    """A lock that this client holds, or an election that it leads.

    `token` is the fencing token, which is higher than that of every earlier holder. Leaving a `with` block releases
    the lock, and raises `LockLost` if it was lost before.
    """

    def __init__(self, machines: Machines, lease: Lease, name: str, value: str, wait: Duration | None) -> None:
        self.name = name
        self._machines = machines
        self._lease = lease
        try:
            granted = self._acquire(value, float("inf") if wait is None else now() + seconds(wait))
        except BaseException:
            # The next in the queue would otherwise wait until the lease expires.
            lease.revoke()
            raise
        self.key = key_of(granted)
        self.token: int = granted["token"]
        self._is_released = False
        lease._check = self._loss

    @property
    def is_lost(self) -> bool:
        """Whether the holder must stop. If renewals fail, this becomes true a fifth of the TTL before it can pass."""
        return self._lease.is_lost

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until `is_lost` is true, or until the timeout. Returns `is_lost`."""
        return self._lease.wait_lost(timeout)

    def check(self) -> None:
        """Raises `LockLost` if the holder must stop."""
        if self.is_lost:
            raise LockLost(f"the lock {self.name} is no longer held: {self._lease._why}")

    def unlock(self) -> None:
        """Releases the lock. If no machine responds, the lock is released when its TTL has passed."""
        self._is_released = True
        self._lease.revoke()

    def __enter__(self) -> "Lock":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        try:
            if error is None and not self._is_released:
                self.check()
        finally:
            self.unlock()

    def _condition(self) -> Json:
        self.check()
        return {**json_fields(key=self.key), "created": self.token}

    def _acquire(self, value: str, deadline: float) -> Json:
        skips = 0
        while not self.is_lost:
            wait = min(max(deadline - now(), 0), WAIT_MAX)
            query = {"lease": self._lease.id, "wait": with_unit(wait), "value": value}
            silence = min(wait + 2, ASK_AGAIN_AFTER)
            path = f"locks/{in_url(self.name)}"
            request = Request("POST", path, query, silence=silence, is_wait=wait > 0, skips=skips)
            try:
                granted: Json = self._machines.call(request)
            except StillWaiting:
                # A machine that has fallen behind accepts the request, but never sees that the lock is free.
                skips += 1
                continue
            except LockHeld:
                # An abandoned request at another machine can also remove this waiter from the queue.
                if now() < deadline - 0.05:
                    continue
                raise LockHeld(f"another client holds the lock {self.name}") from None
            except LeaseEnded:
                break
            if not self.is_lost:
                return granted
        raise Unavailable(f"this client lost its place in the queue of the lock {self.name}: {self._lease._why}")

    def _loss(self) -> str | None:
        """Returns why the lock is lost although its lease lives. `quorate lock --break` changes or deletes the key."""
        request = self._lease._request("GET", "kv", self._lease._safe_until - now(), {"key": self.key})
        try:
            revision = revision_of(self._machines.send(request))
        except NotFound:
            return "its key was deleted"
        return None if revision == self.token else "an operator has asked for it"
