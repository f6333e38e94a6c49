"""The operations, with the names that they have on the command line."""

import os
import socket
import ssl
import warnings
from collections.abc import Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from .data import (
    Change,
    Duration,
    Json,
    Leader,
    Record,
    TransactionResult,
    bytes_of,
    in_url,
    json_fields,
    now,
    seconds,
    text,
    with_unit,
)
from .errors import ConditionFailed, Invalid, LockLost, NotFound
from .leases import Lease, Lock
from .machines import Machines, Request, revision_of
from .watch import Watch

Level = Literal["linearizable", "stale"]


class Client:
    """A client of one cluster. Threads and forked processes can share it, but not its locks and watches.

    Args:
        urls: The HTTP ports of the machines. Default: `QUORATE_URL`, with commas, or else `http://127.0.0.1:4780`.
        user, password: The login. Default: `QUORATE_USER` and `QUORATE_PASSWORD`.
        token: A token from `POST /v1/token`, instead of a password. It is not renewed.
        ca: The certificate of the cluster's authority. Default: `QUORATE_CA`, or `ca.pem` in `tls`.
        tls: A directory from `quorate certs issue --client`, to log in with. Default: `QUORATE_TLS`.
        timeout: The time for which a request is retried, and for which a change waits for its response.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        tls: str | os.PathLike[str] | None = None,
        timeout: Duration = 12,
    ) -> None:
        env = os.environ
        if urls is None:
            urls = env.get("QUORATE_URL") or "http://127.0.0.1:4780"
        # A login that the caller has chosen must not lose to one in the environment.
        if user is None and token is None and tls is None:
            user = env.get("QUORATE_USER")
        login = None
        if user:
            password = password or env.get("QUORATE_PASSWORD")
            if not password or token:
                raise Invalid(f"user {user} needs `password` or QUORATE_PASSWORD, and no `token`")
            login = (user, password)
        elif password:
            raise Invalid("a password needs a user; pass `user`, or set QUORATE_USER")
        has_login = bool(login or token)
        context = tls_context(ca or env.get("QUORATE_CA"), tls or env.get("QUORATE_TLS"), has_login)
        urls = urls.split(",") if isinstance(urls, str) else urls
        self._machines = Machines(urls, context, login, token, seconds(timeout))
        self._leases: set[Lease] = set()
        self._watches: set[Watch] = set()

    def close(self) -> None:
        """Ends all watches, revokes all leases, and releases all locks."""
        for watch in self._watches.copy():
            watch.close()
        leases = self._leases.copy()
        for lease in leases:
            lease._end("its client was closed")
        deadline = now() + self._machines.timeout
        for lease in leases:
            if now() < deadline:
                lease._revoke_within(min(lease.ttl, deadline - now()))
        self._machines.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def read(self, key: str, *, at: int | None = None, level: Level | None = None) -> str | None:
        """Returns the value as text, or `None` if the key does not exist. `at` is an earlier revision."""
        record = self.read_record(key, at=at, level=level)
        return None if record is None else record.value

    def read_record(self, key: str, *, at: int | None = None, level: Level | None = None) -> Record | None:
        """Like `read`, but also returns the revision, and the value as bytes."""
        try:
            response = self._machines.send(Request("GET", "kv", {"key": key, "at": at, "level": level}))
        except NotFound:
            return None
        return Record(key, response.content, revision_of(response))

    def list(
        self, prefix: str = "", *, limit: int | None = None, at: int | None = None, level: Level | None = None
    ) -> Sequence[Record]:
        """Returns the keys with a prefix in order, from one snapshot. Warns if the user may read only some of them."""
        records = []
        for page in self._pages({"prefix": prefix, "at": at, "level": level, "limit": min(limit or 1000, 1000)}):
            if page["partial"]:
                warnings.warn(f"the list of {prefix!r} has only the keys that this user may read", stacklevel=2)
            records += [Record.from_json(item) for item in page["items"]]
            if limit is not None and len(records) >= limit:
                break
        return records[:limit]

    def history(self, key: str, *, limit: int = 100) -> Sequence[Change]:
        """Returns the last changes of a key that the history still has, oldest first."""
        query: Json = {"key": key, "limit": min(limit, 1000)}
        changes = []
        while True:
            page = self._machines.call(Request("GET", "history", query))
            changes += [Change.from_json(change) for change in page["changes"]]
            if not page["more"] or len(changes) >= limit:
                return changes[:limit][::-1]
            query["before"] = changes[-1].revision

    def ttl(self, key: str) -> float | None:
        """Returns the seconds that a key has left, or `None` if it does not expire. Raises `NotFound`."""
        remaining_ms: int | None = self._machines.call(Request("GET", f"ttl/{in_url(key)}"))["remaining_ms"]
        return None if remaining_ms is None else remaining_ms / 1000

    def write(
        self,
        key: str,
        value: str | bytes,
        *,
        ttl: Duration | None = None,
        lease: Lease | None = None,
        if_absent: bool = False,
        if_revision: int | None = None,
        if_value: str | bytes | None = None,
        require: Lock | None = None,
    ) -> int:
        """Writes a key, and returns its new revision. Without `ttl` or `lease`, the key becomes permanent.

        Raises `ConditionFailed` unless the `if_` arguments hold, and `LockLost` unless `require` is still held.
        """
        write = {**json_fields(key=key, value=value), "ttl": ttl, "lease": lease}
        return self._change({"write": write}, require, conditions(key, if_absent, if_revision, if_value)).revision

    def delete(
        self,
        key: str,
        *,
        if_revision: int | None = None,
        if_value: str | bytes | None = None,
        require: Lock | None = None,
    ) -> bool:
        """Deletes a key, and returns whether it existed. The conditions are those of `write`."""
        result = self._change({"delete": json_fields(key=key)}, require, conditions(key, False, if_revision, if_value))
        return bool(result.results[0]["deleted"])

    def delete_all(self, prefix: str, *, require: Lock | None = None) -> int:
        """Deletes all keys with a prefix atomically, and returns their number."""
        return int(self._change({"delete": {"prefix": prefix}}, require).results[0]["deleted"])

    def add(self, key: str, amount: int = 1, *, ttl: Duration | None = None, require: Lock | None = None) -> int:
        """Adds to a counter, and returns its new value. A missing key counts as 0, and gets the `ttl`."""
        add = {**json_fields(key=key), "amount": amount, "ttl": ttl}
        return int(self._change({"add": add}, require).results[0]["value"])

    def expire(self, key: str, ttl: Duration, *, require: Lock | None = None) -> None:
        """Gives a key a new TTL. Raises `NotFound`."""
        self._change({"expire": {**json_fields(key=key), "ttl": ttl}}, require)

    def keep(self, key: str, *, require: Lock | None = None) -> None:
        """Makes a key permanent. Raises `NotFound`."""
        self._change({"keep": json_fields(key=key)}, require)

    def publish(self, key: str, value: str | bytes, *, require: Lock | None = None) -> int:
        """Sends an event to the watches that ask for events, and returns its revision. No key changes."""
        return self._change({"publish": json_fields(key=key, value=value)}, require).revision

    def txn(
        self,
        *,
        if_: Sequence[Json] = (),
        then: Sequence[Json] = (),
        else_: Sequence[Json] = (),
        require: Lock | None = None,
    ) -> TransactionResult:
        """Runs `then` atomically if all conditions hold, and otherwise `else_`.

        The objects are those of the HTTP API, but `key`, `value`, `ttl` and `lease` may have the types of `write`.
        Check `held` in the result. `require` cannot be combined with changes in `else_`.
        """
        if require and has_changes(else_):
            raise Invalid("`else_` would run after the lock is lost, so it may only read; use two transactions")
        body = to_json({"if": [*if_, require._condition()] if require else [*if_], "then": [*then], "else": [*else_]})
        done = self._machines.call(Request("POST", "txn", body=body, is_change=has_changes([*then, *else_])))
        if require and not done["held"] and not (if_ and self.txn(if_=[require._condition()]).held):
            require._lease._end("its key is gone")
            raise LockLost(f"the lock {require.name} is no longer held, so nothing was changed")
        return TransactionResult(done["held"], done["revision"], done["results"])

    def watch(
        self,
        key: str | None = None,
        *,
        prefix: str | None = None,
        initial: bool = False,
        after: str | int | None = None,
        events: bool = False,
        timeout: Duration | None = None,
    ) -> Watch:
        """Returns an iterator over the changes of one key, or of the keys with a prefix, from now on.

        `initial` first yields the existing keys as writes. `after` starts behind a revision, or the `position` of an
        earlier watch. `events` includes published events. After `timeout`, the iteration ends.
        """
        if (key is None) == (prefix is None) or (initial and after is not None):
            raise Invalid("pass either `key` or `prefix`, and at most one of `initial` and `after`")
        if key and key.endswith("/"):
            warnings.warn(f"this watches one key; for all keys below it, pass prefix={key!r}", stacklevel=2)
        items = []
        if initial and key is not None:
            found = self.txn(then=[{"read": json_fields(key=key)}])
            items, after = found.results[0]["items"], found.revision
        elif initial:
            for page in self._pages({"prefix": prefix}):
                items += page["items"]
                after = page["position"]
        existing = [Change("write", it.key, it.raw, it.revision) for it in map(Record.from_json, items)]
        query = {"key": key, "prefix": prefix, "events": events}
        return Watch(self._machines, query, after, existing, timeout, self._watches)

    def lease(self, ttl: Duration = 10, *, key: str | None = None) -> Lease:
        """Creates a lease that renews itself until it is revoked. With shards, `key` must be one of its keys."""
        return Lease(self._machines, ttl, key, self._leases)

    def lock(self, name: str, *, ttl: Duration = 10, wait: Duration | None = None) -> Lock:
        """Waits for a lock, and returns it. It is not reentrant. If this process dies, it is released after `ttl`.

        Raises `LockHeld` if another client still holds it after `wait`: 0 tries once, and `None` waits without a limit.
        Raises `Unavailable` if an outage outlasts `ttl`.
        """
        return self.elect(name, f"{socket.gethostname()} process {os.getpid()}", ttl=ttl, wait=wait)

    def elect(self, name: str, value: str, *, ttl: Duration = 10, wait: Duration | None = None) -> Lock:
        """Waits until this client leads an election, which is a lock whose holder has a value."""
        if not name:
            raise Invalid("the name of a lock must not be empty")
        return Lock(self._machines, self.lease(ttl, key=f"locks/{name}/"), name, value, wait)

    def leader(self, name: str) -> Leader | None:
        """Returns the leader of an election, or the holder of a lock."""
        try:
            holder = self._machines.call(Request("GET", f"elections/{in_url(name)}"))
        except NotFound:
            return None
        return Leader(text(name, bytes_of(holder, "value")), holder["token"])

    def status(self) -> Json:
        """Returns the output of `quorate status --json`."""
        return dict(self._machines.call(Request("GET", "status", silence=self._machines.timeout)))

    def whoami(self) -> Json:
        """Returns the user's name, permissions and quotas."""
        return dict(self._machines.call(Request("GET", "whoami")))

    def _change(self, operation: Json, require: Lock | None, if_: Sequence[Json] = ()) -> TransactionResult:
        result = self.txn(if_=if_, then=[operation], require=require)
        if not result.held:
            raise ConditionFailed("the condition was not met, so nothing was changed; read the key again")
        return result

    def _pages(self, query: Json) -> Iterator[Json]:
        while True:
            page = self._machines.call(Request("GET", "kv", query))
            yield page
            if page["next"] is None:
                return
            query = {**query, "page": page["next"]}


def has_changes(operations: Sequence[Json]) -> bool:
    return any(name not in ("read", "list") for operation in operations for name in operation)


def to_json(part: Any) -> Any:
    """Converts the Python types in a transaction."""
    if isinstance(part, list):
        return [to_json(item) for item in part]
    if not isinstance(part, dict):
        return part.id if isinstance(part, Lease) else part
    fields: Json = {}
    for name, field in part.items():
        if isinstance(field, bytes):
            fields |= json_fields(**{name: field})
        elif name == "ttl" and isinstance(field, int | float | timedelta):
            fields[name] = with_unit(field)
        else:
            fields[name] = to_json(field)
    return fields


def conditions(key: str, if_absent: bool, if_revision: int | None, if_value: str | bytes | None) -> Sequence[Json]:
    tests: list[Json] = []
    if if_absent:
        tests.append({"exists": False})
    if if_revision is not None:
        tests.append({"revision": if_revision})
    if if_value is not None:
        tests.append(json_fields(value=if_value))
    return [{**json_fields(key=key), **test} for test in tests]


def tls_context(
    ca: str | os.PathLike[str] | None, directory: str | os.PathLike[str] | None, has_login: bool
) -> ssl.SSLContext:
    """A user who logs in otherwise takes only the authority from the directory."""
    try:
        context = ssl.create_default_context(cafile=ca or (directory and Path(directory, "ca.pem")))
        if directory and not has_login and Path(directory, "cert.pem").exists():
            context.load_cert_chain(Path(directory, "cert.pem"), Path(directory, "key.pem"))
    except OSError as error:
        where = " and ".join(str(path) for path in (ca, directory) if path)
        raise Invalid(f"cannot load the certificates in {where}: {error}; check `ca` and `tls`") from None
    return context
