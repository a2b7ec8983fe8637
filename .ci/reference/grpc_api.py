"""Generates the gRPC reference from the comments in proto/rampmeter/v1."""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

PACKAGE = "rampmeter.v1"

# Only agents call these services, so the page leaves them out, together with the types that no other service uses.
AGENT_SERVICES = {"AgentService", "ReplicaService"}

INTRODUCTION = f"""\
# gRPC API

This page lists the services of the package `{PACKAGE}` that operators call, with their messages and enums. It is
generated from [proto/](../../proto/rampmeter/v1) by `UPDATE_DOCS=1 .ci/manual`, so do not edit it by hand. The agents'
own protocol is described in [agent_service.proto](../../proto/rampmeter/v1/agent_service.proto).

The control plane serves these services on its `--listen` port and supports reflection.
[Using grpcurl](../guides/grpcurl.md) explains the examples, authentication and the JSON form of messages.
"""

# The field numbers of descriptor.proto, from which the path of a comment is made.
MESSAGES, ENUMS, SERVICES = 4, 5, 6
MEMBERS, NESTED_MESSAGES, NESTED_ENUMS = 2, 3, 4

Location = tuple[int, ...]
Comments = dict[Location, str]


def page(folder: Path, guide: str) -> str:
    """Returns the page. Each service gets the first example for it in `guide`, which must have one."""
    services: dict[str, str] = {}
    types: dict[str, str] = {}
    for file in _compile(folder):
        comments = _comments(file)
        for index, service in enumerate(file.service):
            if service.name not in AGENT_SERVICES:
                services[service.name] = _service(service, (SERVICES, index), comments, guide)
        for index, message in enumerate(file.message_type):
            types.update(_message(message.name, message, (MESSAGES, index), comments))
        for index, enum in enumerate(file.enum_type):
            types[enum.name] = _enum(enum.name, enum, (ENUMS, index), comments)
    contents = "\n".join(f"* {_link(name)}" for name in sorted(services))
    parts = [INTRODUCTION.rstrip(), contents, "## Services", *(services[name] for name in sorted(services))]
    parts += ["## Messages and enums", *(types[name] for name in sorted(used_types(services.values(), types)))]
    return "\n\n".join(parts) + "\n"


def used_types(sections: Iterable[str], types: dict[str, str]) -> set[str]:
    """Returns the names of the types that `sections` link to, directly or through the sections of other types."""
    used: set[str] = set()
    unread = list(sections)
    while unread:
        linked = set(re.findall(r"\[([\w.]+)\]\(#", unread.pop())) - used
        used |= linked
        unread += [types[name] for name in linked]
    return used


def example(service: str, guide: str) -> str:
    for command in re.findall(r"^    grpcurl (?:.*\\\n)*.*", guide, re.MULTILINE):
        if f"{PACKAGE}.{service}/" in command:
            return str(command)
    raise SystemExit(f"docs/guides/grpcurl.md has no example for {service}. Add one.")


def _compile(folder: Path) -> Any:
    files = sorted(str(file.relative_to(folder)) for file in folder.glob("rampmeter/v1/*.proto"))
    with tempfile.NamedTemporaryFile() as out:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_source_info"]
        subprocess.run([*protoc, f"--descriptor_set_out={out.name}", *files], cwd=folder, check=True)
        return FileDescriptorSet.FromString(out.read()).file


def _comments(file: Any) -> Comments:
    return {
        tuple(at.path): re.sub(r"(?m)^ ", "", at.leading_comments or at.trailing_comments).strip()
        for at in file.source_code_info.location
    }


def _service(service: Any, at: Location, comments: Comments, guide: str) -> str:
    rows = [
        [
            f"`{call.name}`",
            "stream of " * call.client_streaming + _link(call.input_type),
            "stream of " * call.server_streaming + _link(call.output_type),
            comments[*at, MEMBERS, index],
        ]
        for index, call in enumerate(service.method)
    ]
    section = _section(service.name, comments[at], ["Call", "Request", "Response", "Description"], rows)
    return f"{section}\n\nExample:\n\n{example(service.name, guide)}"


def _message(name: str, message: Any, at: Location, comments: Comments) -> Iterator[tuple[str, str]]:
    rows = [
        [f"`{field.name}`", _field_type(message, field), comments[*at, MEMBERS, index]]
        for index, field in enumerate(message.field)
    ]
    yield name, _section(name, comments[at], ["Field", "Type", "Description"], rows)
    for index, nested in enumerate(message.nested_type):
        if not nested.options.map_entry:
            yield from _message(f"{name}.{nested.name}", nested, (*at, NESTED_MESSAGES, index), comments)
    for index, enum in enumerate(message.enum_type):
        yield f"{name}.{enum.name}", _enum(f"{name}.{enum.name}", enum, (*at, NESTED_ENUMS, index), comments)


def _enum(name: str, enum: Any, at: Location, comments: Comments) -> str:
    rows = [[f"`{value.name}`", comments[*at, MEMBERS, index]] for index, value in enumerate(enum.value)]
    return _section(name, comments[at], ["Value", "Description"], rows)


def _field_type(message: Any, field: Any) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{entry.name}"):
            return "map from " + " to ".join(_field_type(entry, part) for part in entry.field)
    scalar: str = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link(field.type_name) if field.type_name else scalar
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return f"list of {name}"
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name} (one of `{message.oneof_decl[field.oneof_index].name}`)"
    return name


def _link(type_name: str) -> str:
    name = type_name.removeprefix(f".{PACKAGE}.")
    if name.startswith("."):
        return name.rpartition(".")[2]
    return f"[{name}](#{name.lower().replace('.', '')})"


def _section(title: str, description: str, headings: list[str], rows: list[list[str]]) -> str:
    cells = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in rows]
    table = "\n".join(f"| {' | '.join(row)} |" for row in [headings, ["---"] * len(headings), *cells])
    return "\n\n".join(filter(None, [f"### {title}", description, table if rows else "This message has no fields."]))
