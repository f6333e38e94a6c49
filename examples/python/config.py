"""Keeps a live copy of the settings below app/, and prints it whenever it changes."""

import json
import sys

from quorate import Client, Compacted, Error, Unavailable


def follow(db: Client) -> None:
    settings: dict[str, str] = {}
    # The watch begins with the existing keys, and continues at another machine if its own fails.
    for change in db.watch(prefix="app/", initial=True):
        if change.raw is None:
            del settings[change.key]
        else:
            settings[change.key] = change.raw.decode(errors="replace")
        print(json.dumps(settings, sort_keys=True, separators=(",", ":")), flush=True)


with Client() as db:
    while True:
        try:
            follow(db)
        except (Compacted, Unavailable) as error:
            print(f"starting again: {error}", file=sys.stderr)
        except Error as error:
            sys.exit(str(error))
