"""Reads the messages, enums and RPCs in proto/. Names matter as well as numbers, because the API also uses JSON."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

from facts import Surface


def surface(folder: Path) -> Surface:
    files = sorted(str(file.relative_to(folder)) for file in folder.rglob("*.proto"))
    with tempfile.NamedTemporaryFile() as out:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", f"--descriptor_set_out={out.name}"]
        subprocess.run([*protoc, *files], cwd=folder, check=True)
        described = FileDescriptorSet.FromString(out.read())
    found: Surface = {}
    for file in described.file:
        found.update(_types(file.package, file.message_type, file.enum_type))
        for service in file.service:
            found[f"{file.package}.{service.name}"] = {
                f"{call.name}: {'stream ' * call.client_streaming}{call.input_type}"
                f" -> {'stream ' * call.server_streaming}{call.output_type}"
                for call in service.method
            }
    return found


def _types(scope: str, messages: Any, enums: Any) -> Iterator[tuple[str, set[str]]]:
    for enum in enums:
        yield f"{scope}.{enum.name}", {f"{value.number}: {value.name}" for value in enum.value}
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name, {_field(message, field) for field in message.field}
        yield from _types(name, message.nested_type, message.enum_type)


def _field(message: Any, field: Any) -> str:
    kind = field.type_name or FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        kind = f"repeated {kind}"
    elif field.proto3_optional:
        kind = f"optional {kind}"
    elif field.HasField("oneof_index"):
        kind = f"oneof {message.oneof_decl[field.oneof_index].name} {kind}"
    return f"{field.number}: {kind} {field.name} ({field.json_name})"
