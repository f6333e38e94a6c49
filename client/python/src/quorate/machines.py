"""Sends each request to some machine of the cluster. This module alone decides whether a request is repeated."""

import base64
import importlib
import itertools
import logging
import os
import random
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from http.cookiejar import CookieJar
from typing import Any

import h11
import httpx

from .data import Json, in_url, now
from .errors import Error, Invalid, OutcomeUnknown, Unauthenticated, Unavailable, from_problem

log = logging.getLogger("quorate")

RETRY_TOKEN_AFTER = 60.0

# httpcore wraps its locks in Python code. If a signal handler raises an exception there, as for Ctrl-C, the lock stays
# held, and httpcore's own cleanup waits for it forever. The interpreter's own locks have no such gap.
for module, name in [("connection_pool", "ThreadLock"), ("connection", "Lock"), ("http11", "Lock")]:
    setattr(importlib.import_module(f"httpcore._sync.{module}"), name, threading.RLock)


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: Mapping[str, object] | None = None
    body: Json | None = None
    is_change: bool = False
    """Whether applying the request twice differs from applying it once."""
    timeout: float | None = None
    """The time for all attempts, if it is not that of the client."""
    silence: float = 2.0
    """A machine counts as hung after this many seconds. The time doubles once all machines have been tried."""
    is_stream: bool = False
    is_wait: bool = False
    """Whether the machine is expected to be silent. The request then raises `StillWaiting`."""
    skips: int = 0
    """The request starts this many machines after the current one."""
    is_wanted: Callable[[], bool] = lambda: True
    """Whether another attempt is still of use."""


class StillWaiting(Exception):
    """A request that waits for a lock has had no response yet."""


class Machines:
    """The connections to a cluster. All threads use one machine, until that fails for any of them."""

    def __init__(
        self, urls: Sequence[str], tls: ssl.SSLContext, login: tuple[str, str] | None, token: str | None, timeout: float
    ) -> None:
        self.timeout = timeout
        self._urls = [checked_url(url) for url in urls]
        if not self._urls:
            raise Invalid("pass the URL of at least one machine, or set QUORATE_URL")
        self._current = self._urls[0]
        self._tls = tls
        token = token and token.strip()
        if token and not re.fullmatch("[!-~]+", token):
            raise Invalid("the token has invalid characters; pass only the field `token` of POST /v1/token")
        self._login = login
        # The token, and the time at which it is replaced. Threads that race to replace it each get a valid one.
        self._token = (token, -1.0)
        self._pools = {os.getpid(): self._new_pool()}
        self._in_flight: set[object] = set()
        self._is_closed = False

    def close(self) -> None:
        """A request in flight is not interrupted, because its outcome would be unknown."""
        self._is_closed = True
        if not self._in_flight:
            self._pool().close()

    def call(self, request: Request) -> Any:
        """Returns the JSON of the response."""
        return json_of(self.send(request))

    def send(self, request: Request) -> httpx.Response:
        """Tries one machine after another until one serves the request, or the time is up."""
        deadline = now() + (self.timeout if request.timeout is None else request.timeout)
        failures: dict[str, Error] = {}
        for attempt in itertools.count():
            start = self._urls.index(self._current) + (request.skips and request.skips + attempt)
            url = self._urls[start % len(self._urls)]
            rounds = min(attempt // len(self._urls), 4)
            silence = min(request.silence * 2**rounds, max(deadline - now(), request.silence))
            try:
                response = self._send_logged_in(url, request, silence)
                if request.skips:
                    self._current = url
                return response
            except Unavailable as error:
                failures[url] = error
                self.leave(url, error)
            except OutcomeUnknown as error:
                self.leave(url, error)
                if request.is_change:
                    why = f"the change may or may not have been applied, so repeat it only with a condition: {error}"
                    raise OutcomeUnknown(why) from None
                failures[url] = error
            untrusted = [error for error in failures.values() if isinstance(error, Untrusted)]
            if len(untrusted) == len(self._urls):
                raise Invalid(f"{url}: {untrusted[-1]}")
            if now() >= deadline or not request.is_wanted():
                break
            if (attempt + 1) % len(self._urls) == 0:
                time.sleep(random.uniform(0.5, 1) * min(0.1 * 2**rounds, request.silence / 2))
        raise Unavailable("no machine has served the request: " + "; ".join(f"{k}: {v}" for k, v in failures.items()))

    def leave(self, url: str, why: object) -> None:
        """Moves to the next machine, unless another thread has left this one already."""
        log.info("%s has failed: %s", url, why)
        if self._current == url:
            self._current = self._urls[(self._urls.index(url) + 1) % len(self._urls)]

    def forget_token(self) -> bool:
        """Returns whether the next request will get a new token."""
        self._token = (self._token[0], -1.0)
        return self._login is not None

    def _send_logged_in(self, url: str, request: Request, silence: float) -> httpx.Response:
        authorization = self._authorization(url, silence)
        try:
            return self._send_once(url, request, silence, authorization)
        except Unauthenticated:
            if not self.forget_token():
                raise
        return self._send_once(url, request, silence, self._authorization(url, silence))

    def _authorization(self, url: str, silence: float) -> str | None:
        token, replace_at = self._token
        if self._login and now() >= replace_at:
            password = "Basic " + base64.b64encode(":".join(self._login).encode()).decode()
            try:
                issued = json_of(self._send_once(url, Request("POST", "token"), silence, password))
            except (OutcomeUnknown, Unavailable) as error:
                # The old token has half of its time left, and a full machine still serves renewals with it.
                if token and replace_at > 0:
                    self._token = (token, now() + RETRY_TOKEN_AFTER)
                    return f"Bearer {token}"
                # The caller's own request has not been sent.
                raise (error if isinstance(error, Unavailable) else Unavailable(str(error))) from None
            token = issued["token"]
            self._token = (token, now() + issued["remaining_ms"] / 1000 / 2)
        return token and f"Bearer {token}"

    def _send_once(self, url: str, request: Request, silence: float, authorization: str | None) -> httpx.Response:
        """Raises `Unavailable` only if the request was certainly not applied."""
        query = "&".join(f"{name}={in_url(it)}" for name, it in (request.query or {}).items() if it is not None)
        pool = self._pool()
        # A waiter asks every machine in turn, so a dead one must not hold it up for long.
        connect = silence / 4 if request.skips else silence
        message = pool.build_request(
            request.method,
            f"{url}/v1/{request.path}{'?' if query else ''}{query}",
            json=request.body,
            headers={"Authorization": authorization} if authorization else None,
            # A change that has been sent cannot go elsewhere, so it gets all the time that there is.
            timeout=httpx.Timeout(self.timeout if request.is_change else silence, connect=connect),
            extensions={"quorate_url": url, "quorate_sent_at": now()},
        )
        try:
            self._in_flight.add(message)
            if self._is_closed:
                raise Invalid("this client is closed")
            response = pool.send(message, stream=request.is_stream)
            if response.is_success:
                return response
            response.read()
        except httpx.RequestError as error:
            if request.is_wait and isinstance(error, httpx.ReadTimeout):
                raise StillWaiting from None
            raise from_transport(error) from None
        except (h11.ProtocolError, AssertionError) as error:
            raise OutcomeUnknown(f"an interrupt in another thread has left the connection broken: {error}") from None
        except (KeyboardInterrupt, SystemExit):
            # The interrupted connection may be half used, and the release of a lock probably comes next.
            self._pools.pop(os.getpid(), None)
            raise
        finally:
            self._in_flight.discard(message)
            if self._is_closed:
                self.close()
        raise from_response(response)

    def _pool(self) -> httpx.Client:
        """A forked process needs connections of its own. It would otherwise read the responses of its parent."""
        pid = os.getpid()
        return self._pools.get(pid) or self._pools.setdefault(pid, self._new_pool())

    def _new_pool(self) -> httpx.Client:
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=64)
        return httpx.Client(verify=self._tls, limits=limits, trust_env=False, cookies=NoCookies())


class NoCookies(CookieJar):
    """An interrupt can leave the lock of an ordinary jar held, and the other threads would wait for it forever."""

    def extract_cookies(self, response: object, request: object) -> None:
        pass


class Untrusted(Unavailable):
    """One side of the connection has rejected the other's certificate."""


def from_transport(error: httpx.RequestError) -> Error:
    cause: BaseException | None = error
    while cause and not isinstance(cause, ssl.SSLError):
        cause = cause.__cause__ or cause.__context__
    reason = getattr(cause, "reason", None) or ""
    if reason == "CERTIFICATE_VERIFY_FAILED":
        return Untrusted(f"{error}; pass the cluster's ca.pem as `ca`, and use a name or address of its certificate")
    # With TLS 1.3, the client learns only after its request that the handshake has failed.
    if "ALERT_CERTIFICATE" in reason or reason.endswith(("BAD_CERTIFICATE", "UNKNOWN_CA")):
        return Untrusted(f"{error}; the client's certificate has expired, or is not of this cluster")
    was_sent = not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
    may_need_tls = isinstance(error, httpx.RemoteProtocolError) and error.request.url.scheme == "http"
    hint = " (if this always happens, try https://)" if may_need_tls else ""
    return (OutcomeUnknown if was_sent else Unavailable)(f"{str(error) or type(error).__name__}{hint}")


def from_response(response: httpx.Response) -> Error:
    try:
        return from_problem(response.json())
    except (ValueError, KeyError, TypeError):
        # A proxy has responded. It may have forwarded the request first.
        is_refusal = response.status_code < 500 and response.status_code not in (408, 429)
        return not_quorate(response) if is_refusal else OutcomeUnknown(f"a proxy reports {response.status_code}")


def not_quorate(response: httpx.Response) -> Error:
    where = response.url.netloc.decode()
    return Invalid(
        f"{where} does not respond like Quorate (status {response.status_code}); check the URL and any proxy"
    )


def json_of(response: httpx.Response) -> Any:
    if not response.headers.get("content-type", "").startswith("application/json"):
        raise not_quorate(response)
    return response.json()


def revision_of(response: httpx.Response) -> int:
    """A proxy that compresses responses marks their ETags as weak."""
    if "etag" not in response.headers:
        raise not_quorate(response)
    return int(response.headers["etag"].removeprefix("W/").strip('"'))


def checked_url(text: str) -> str:
    """The message does not quote the URL, which may contain a password."""
    try:
        url = httpx.URL(text.strip())
        if url.scheme in ("http", "https") and url.host and not url.userinfo:
            return str(url).rstrip("/")
    except httpx.InvalidURL:
        pass
    raise Invalid("a URL must look like https://10.0.0.1:4780, and have no user or password")
