"""JSON Schema counts 1.0 as an integer. The API refuses it, because a revision that was a float may have been rounded."""

import schemathesis


def with_integers(value):
    if isinstance(value, dict):
        return {name: with_integers(it) for name, it in value.items()}
    if isinstance(value, list):
        return [with_integers(it) for it in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


@schemathesis.hook
def map_body(context, body):
    return with_integers(body)
