"""The exceptions. Only `OutcomeUnknown` leaves open whether a change was applied."""


class Error(Exception):
    """The base of all exceptions of this package."""


class OutcomeUnknown(Error):
    """The change may have been applied, or may still be. Repeat it only with a condition."""


class Unavailable(Error):
    """No machine has served the request in time. It was not applied."""


class Invalid(Error):
    """The request or the client's configuration is wrong."""


class Unauthenticated(Error):
    """The login is missing or wrong."""


class Forbidden(Error):
    """The user lacks a permission."""


class NotFound(Error):
    """The key does not exist."""


class ConditionFailed(Error):
    """The key is not in the state that the change requires."""


class LeaseEnded(Error):
    """The lease has expired or was revoked."""


class LockHeld(Error):
    """Another client still held the lock at the end of the wait."""


class LockLost(Error):
    """Another client may hold the lock now."""


class Compacted(Error):
    """The history no longer has the requested changes. Read the keys again."""


class StoreFull(Error):
    """The change would exceed a quota."""


BY_CODE: dict[str, type[Error]] = {
    "outcome_unknown": OutcomeUnknown,
    "unavailable": Unavailable,
    "too_many_requests": Unavailable,
    "invalid": Invalid,
    "unauthenticated": Unauthenticated,
    "forbidden": Forbidden,
    "not_found": NotFound,
    "condition_failed": ConditionFailed,
    "lease_ended": LeaseEnded,
    "lock_held": LockHeld,
    "compacted": Compacted,
    "store_full": StoreFull,
}


def from_problem(problem: dict[str, str]) -> Error:
    """Converts an error of the HTTP API."""
    kind = BY_CODE.get(problem["code"], Error) if problem["outcome"] == "not_applied" else OutcomeUnknown
    return kind(problem["detail"])
