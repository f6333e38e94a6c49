"""Keeps a live copy of the settings below app/, and prints it whenever it changes."""

import json
import sys
import time
from http.client import HTTPException

from quorate import Refused, call, send


def show(settings):
    print(json.dumps(settings, sort_keys=True, separators=(",", ":")), flush=True)


def text(fields, name):
    """Data that is not UTF-8 arrives in a base64 field instead. This program prints it undecoded."""
    return fields.get(name, fields.get(f"{name}_base64"))


def follow():
    settings, page = {}, ""
    while True:
        found = call("GET", f"kv?prefix=app/{page}")
        settings.update((text(item, "key"), text(item, "value")) for item in found["items"])
        if not found["next"]:
            break
        page = f"&page={found['next']}"
    show(settings)

    # The watch starts at the position of the list, so it misses no change. An idle stream sends a line every five seconds.
    with send("GET", f"watch?prefix=app/&after={found['position']}", timeout=20) as stream:
        for line in stream:
            if not line.startswith(b"data: ") or not line.endswith(b"\n"):
                continue
            event = json.loads(line[6:])
            if event.get("change") == "write":
                settings[text(event, "key")] = text(event, "value")
                show(settings)
            elif event.get("change") == "delete":
                del settings[text(event, "key")]
                show(settings)


while True:
    try:
        follow()
    except Refused as error:
        # Status 410 asks for a new list. Trying again does not fix a wrong password.
        if error.status != 410:
            sys.exit(str(error))
    except (OSError, HTTPException) as error:
        print(f"trying again: {error}", file=sys.stderr)
    time.sleep(1)
