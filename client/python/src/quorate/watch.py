"""A stream of changes that resumes at another machine, without a gap or a duplicate."""

import json
import os
import socket
import threading
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress

import httpx

from .data import Change, Duration, Json, seconds
from .errors import Error, Invalid, OutcomeUnknown, Unauthenticated, Unavailable, from_problem
from .machines import Machines, Request, log, not_quorate

# An idle stream gets a new position every five seconds.
SILENCE_MAX = 8.0
RECONNECT_PAUSE = 0.1


class Watch:
    """An iterator over changes, for one thread. It waits through outages, and ends when any thread closes it.
    If all machines hang, that can take eight seconds.

    It raises `Compacted` if it has fallen so far behind that the history no longer has the next change.
    """

    def __init__(
        self,
        machines: Machines,
        query: Json,
        after: str | int | None,
        initial: Iterable[Change],
        timeout: Duration | None,
        living: "set[Watch]",
    ) -> None:
        self._machines = machines
        self._query = query
        self._position = None if after is None else str(after)
        self._initial = deque(initial)
        self._living = living
        self._closed = threading.Event()
        self._socket: socket.socket | None = None
        self._timer = threading.Timer(0 if timeout is None else seconds(timeout), self.close)
        self._pid = os.getpid()
        self._reading = threading.Lock()
        self._changes = self._follow(has_started=False)
        # Connect now, so that every change after this call is reported.
        next(self._changes)
        living.add(self)
        if timeout is not None:
            self._timer.daemon = True
            self._timer.start()

    @property
    def position(self) -> str | None:
        """The value of `after` that continues behind the last change. `None` while initial keys remain."""
        return None if self._initial else self._position

    def close(self) -> None:
        self._closed.set()
        self._timer.cancel()
        self._living.discard(self)
        if self._pid != os.getpid():
            return
        # Unlike closing the socket, this wakes a thread that reads from it. That thread then closes the response.
        if stream := self._socket:
            with suppress(OSError):
                socket.socket.shutdown(stream, socket.SHUT_RDWR)
        if self._reading.acquire(blocking=False):
            try:
                self._changes.close()
            finally:
                self._reading.release()

    def __iter__(self) -> Iterator[Change]:
        return self

    def __next__(self) -> Change:
        if self._pid != os.getpid():
            raise Invalid("this watch belongs to the parent process; start another, with its `position` as `after`")
        with self._reading:
            if self._closed.is_set():
                self._changes.close()
                raise StopIteration
            if self._initial:
                return self._initial.popleft()
            try:
                # The position advances last, so that an interrupted call has consumed nothing.
                change, position = next(found for found in self._changes if found)
            except BaseException:
                # An exception such as KeyboardInterrupt ends a generator, but must not end the watch silently.
                self._changes.close()
                self._changes = self._follow(has_started=True)
                raise
        self._position = position
        return change

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _follow(self, has_started: bool) -> Generator[tuple[Change, str] | None, None, None]:
        """Yields each change with the position behind it, and `None` whenever a machine has accepted the watch."""
        while self._is_open():
            try:
                for found in self._stream():
                    has_started = True
                    yield found
            except (Unavailable, OutcomeUnknown) as error:
                if not has_started:
                    raise Unavailable(str(error)) from None
                if self._is_open():
                    log.warning("the watch continues to wait for a machine: %s", error)
            except Error:
                if self._is_open():
                    raise
            self._closed.wait(RECONNECT_PAUSE)

    def _is_open(self) -> bool:
        return not self._closed.is_set()

    def _stream(self) -> Iterator[tuple[Change, str] | None]:
        """Follows one connection until it fails."""
        query = {**self._query, "after": self._position}
        request = Request("GET", "watch", query, silence=SILENCE_MAX, is_stream=True, is_wanted=self._is_open)
        response = self._machines.send(request)
        why: object = "the stream has ended"
        try:
            if not response.headers.get("content-type", "").startswith("text/event-stream"):
                raise not_quorate(response)
            self._socket = response.extensions["network_stream"].get_extra_info("socket")
            for event in events(response.iter_bytes()):
                if self._closed.is_set():
                    return
                if event.get("event") == "end":
                    raise from_problem(json.loads(event["data"]))
                if "data" in event and "event" not in event:
                    yield Change.from_json(json.loads(event["data"])), event["id"]
                    continue
                self._position = event.get("id", self._position)
                if event.get("event") == "ready":
                    yield None
        except Unauthenticated:
            if not self._machines.forget_token():
                raise
            return
        except (httpx.RequestError, Unavailable, OutcomeUnknown) as error:
            why = error
        finally:
            self._socket = None
            response.close()
        if self._is_open():
            self._machines.leave(response.request.extensions["quorate_url"], why)


def events(chunks: Iterable[bytes]) -> Iterator[dict[str, str]]:
    """Parses server-sent events, and drops an incomplete last one. Only a line feed ends a line: a value may contain
    other characters that Python counts as line breaks."""
    fields: dict[str, str] = {}
    start = bytearray()
    for chunk in chunks:
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            name, _, value = (start + end).decode().partition(": ")
            start.clear()
            if name:
                fields[name] = value
            else:
                yield fields
                fields = {}
        start += rest
