"""Reads the fleet file's and host file's keys from the schemas. fleet-config tests that these match its parsers."""

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

from facts import AT_LEAST, AT_MOST, NEEDS, Surface

BOUNDS = {
    "minimum": (AT_LEAST, "as a number"),
    "exclusiveMinimum": (AT_LEAST, "as a number, and not just that"),
    "maximum": (AT_MOST, "as a number"),
    "minItems": (AT_LEAST, "items"),
    "maxItems": (AT_MOST, "items"),
    "minProperties": (AT_LEAST, "keys"),
    "maxProperties": (AT_MOST, "keys"),
    "minLength": (AT_LEAST, "characters"),
    "maxLength": (AT_MOST, "characters"),
}


def surface(folder: Path) -> Surface:
    found: Surface = defaultdict(set)
    for file in "fleet", "host":
        root = json.loads((folder / f"{file}.schema.json").read_bytes())
        _add(found, file, root, root)
    return dict(found)


def _add(found: Surface, key: str, schema: Any, root: Any) -> None:
    facts = found[key]
    if reference := schema.get("$ref"):
        target = root
        for step in reference.split("/")[1:]:
            target = target[step]
        _add(found, key, target, root)
    choices = schema.get("oneOf", []) + schema.get("anyOf", [])
    for choice in choices:
        # A key is required only if every alternative requires it.
        own = choice.get("required", [])
        needed = [name for name in own if all(name in other.get("required", []) for other in choices)]
        facts.update(f"takes a choice with the key {name}" for name in own)
        _add(found, key, choice | {"required": needed}, root)
    kinds = schema.get("type", [])
    facts.update(f"takes {kind}" for kind in ([kinds] if isinstance(kinds, str) else kinds))
    if "takes number" in facts:
        facts.add("takes integer")
    facts.update(f"takes {json.dumps(value)}" for value in schema.get("enum", []))
    facts.update(f"{NEEDS}the key {name}" for name in schema.get("required", []))
    facts.update(f"{bound}{schema[name]} {unit}" for name, (bound, unit) in BOUNDS.items() if name in schema)
    for name, value in (schema.get("properties", {}) | schema.get("patternProperties", {})).items():
        _add(found, f"{key}.{name}", value, root)
    for step, name in (".NAME", "additionalProperties"), ("[]", "items"):
        if isinstance(schema.get(name), dict):
            _add(found, key + step, schema[name], root)
