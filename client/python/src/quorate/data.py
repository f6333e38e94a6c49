"""Records and changes, and the conversions between Python's types and those of the HTTP API."""

import base64
import math
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal
from urllib.parse import quote

from .errors import Invalid

Json = dict[str, Any]
Duration = float | timedelta
"""A number is in seconds."""


@dataclass(frozen=True)
class Record:
    """A key with its value. `revision` is that of its last write."""

    key: str
    raw: bytes
    revision: int

    @property
    def value(self) -> str:
        """The value as text. Use `raw` for binary data."""
        return text(self.key, self.raw)

    @classmethod
    def from_json(cls, item: Json) -> "Record":
        return cls(key_of(item), bytes_of(item, "value"), item["revision"])


@dataclass(frozen=True)
class Change:
    """A change of one key, or a published event. A deletion has no value, and an initial key has no time or user."""

    kind: Literal["write", "delete", "publish"]
    key: str
    raw: bytes | None
    revision: int
    time: datetime | None = None
    user: str | None = None

    @property
    def value(self) -> str | None:
        """The value as text. Use `raw` for binary data."""
        return None if self.raw is None else text(self.key, self.raw)

    @classmethod
    def from_json(cls, change: Json) -> "Change":
        raw = None if change["change"] == "delete" else bytes_of(change, "value")
        when = change["time"] and datetime.fromisoformat(change["time"].replace("Z", "+00:00"))
        return cls(change["change"], key_of(change), raw, change["revision"], when, change["user"])


@dataclass(frozen=True)
class Leader:
    """The leader of an election, or the holder of a lock, with its fencing token."""

    value: str
    token: int


@dataclass(frozen=True)
class TransactionResult:
    """`held` says whether all conditions held. `results` has one object for each operation that ran."""

    held: bool
    revision: int
    results: list[Json]


def text(key: str, raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise Invalid(f"the value of {key!r} is not UTF-8; use the attribute `raw` of its record or change") from None


def encode(data: str | bytes) -> bytes:
    """A key that is not UTF-8 is represented like such a file name, so that it can be used again."""
    if not isinstance(data, str | bytes):
        raise TypeError(f"expected str or bytes, not {type(data).__name__}; convert it with str() or json.dumps()")
    return data.encode(errors="surrogateescape") if isinstance(data, str) else data


def bytes_of(fields: Json, name: str) -> bytes:
    return encode(fields[name]) if name in fields else base64.b64decode(fields[f"{name}_base64"])


def key_of(fields: Json) -> str:
    return bytes_of(fields, "key").decode(errors="surrogateescape")


def json_fields(**fields: str | bytes) -> Json:
    return {f"{name}_base64": base64.b64encode(encode(data)).decode() for name, data in fields.items()}


def in_url(data: object) -> str:
    """Also escapes slashes and dots, because HTTP libraries and proxies would normalise a path that has them."""
    return quote(data if isinstance(data, bytes) else encode(str(data)), safe="").replace(".", "%2E")


def seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def with_unit(duration: Duration) -> str:
    return f"{math.ceil(seconds(duration) * 1000)}ms"


def now() -> float:
    """Returns the time on a monotonic clock. On Linux, that clock also runs while the computer is suspended."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)
