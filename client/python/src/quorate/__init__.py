"""A client of Quorate, on its HTTP API. It is synchronous and thread-safe.

The modules, in reading order:

* `errors`: the exceptions. `data`: records and changes, and their JSON.
* `machines`: sends a request to some machine, logs in, and decides whether a request may be repeated.
* `leases`: leases and locks, which renew themselves. `watch`: a stream of changes that resumes itself.
* `client`: the operations.
"""

from .client import Client
from .data import Change, Leader, Record, TransactionResult
from .errors import (
    Compacted,
    ConditionFailed,
    Error,
    Forbidden,
    Invalid,
    LeaseEnded,
    LockHeld,
    LockLost,
    NotFound,
    OutcomeUnknown,
    StoreFull,
    Unauthenticated,
    Unavailable,
)
from .leases import Lease, Lock
from .watch import Watch

__all__ = [
    "Change",
    "Client",
    "Compacted",
    "ConditionFailed",
    "Error",
    "Forbidden",
    "Invalid",
    "Leader",
    "Lease",
    "LeaseEnded",
    "Lock",
    "LockHeld",
    "LockLost",
    "NotFound",
    "OutcomeUnknown",
    "Record",
    "StoreFull",
    "TransactionResult",
    "Unauthenticated",
    "Unavailable",
    "Watch",
]
