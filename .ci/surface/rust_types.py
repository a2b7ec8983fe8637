"""Formats the types and signatures in rustdoc's JSON in Rust-like syntax, without argument names."""

from collections.abc import Callable
from typing import Any

Json = Any


def tagged(value: Json) -> tuple[str, Json]:
    """Returns the variant name and the content of an enum value in rustdoc's JSON."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


class Writer:
    def __init__(self, name_of: Callable[[int], str]) -> None:
        self.name_of = name_of

    def type(self, value: Json) -> str:
        kind, of = tagged(value)
        match kind:
            case "generic" | "primitive":
                return "!" if of == "never" else str(of)
            case "resolved_path":
                return self.path(of)
            case "tuple":
                return f"({', '.join(map(self.type, of))}{',' * (len(of) == 1)})"
            case "slice":
                return f"[{self.type(of)}]"
            case "array":
                return f"[{self.type(of['type'])}; {of['len']}]"
            case "borrowed_ref":
                lifetime = f"{of['lifetime']} " if of["lifetime"] not in (None, "'_") else ""
                return f"&{lifetime}{'mut ' * of['is_mutable']}{self.type(of['type'])}"
            case "raw_pointer":
                return f"*{'mut' if of['is_mutable'] else 'const'} {self.type(of['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(of)}"
            case "dyn_trait":
                traits = [self.path(each["trait"]) for each in of["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, of["lifetime"]]))
            case "function_pointer":
                return f"fn{self._call(of['sig'])}"
            case "qualified_path":
                return f"<{self.type(of['self_type'])}>::{of['name']}{self._arguments(of['args'])}"
        raise ValueError(f"unknown kind of type: {value}")

    def path(self, path: Json) -> str:
        return self.name_of(path["id"]) + self._arguments(path["args"])

    def bounds(self, bounds: Json) -> str:
        return " + ".join(dict.fromkeys(map(self._bound, bounds)))

    def function(self, function: Json) -> str:
        header = function["header"]
        prefix = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
        return f"{prefix}fn{self.generics(function['generics'])}{self._call(function['sig'])}"

    def generics(self, generics: Json) -> str:
        """Formats generic parameters followed by all their bounds, whether written inline or in a `where` clause."""
        names, bounds = [], []
        for parameter in generics["params"]:
            kind, of = tagged(parameter["kind"])
            if not of.get("is_synthetic"):
                names.append(parameter["name"])
                if kind == "type":
                    bounds += [f"{parameter['name']}: {self._bound(bound)}" for bound in of["bounds"]]
        for predicate in generics["where_predicates"]:
            if of := predicate.get("bound_predicate"):
                bounds += [f"{self.type(of['type'])}: {self._bound(bound)}" for bound in of["bounds"]]
        where = f" where {', '.join(dict.fromkeys(bounds))}" if bounds else ""
        return f"<{', '.join(names)}{where}>" if names or bounds else ""

    def _call(self, signature: Json) -> str:
        inputs = (("self: " if name == "self" else "") + self.type(of) for name, of in signature["inputs"])
        return f"({', '.join(inputs)}){self._result(signature['output'])}"

    def _result(self, output: Json) -> str:
        return f" -> {self.type(output)}" if output else ""

    def _bound(self, bound: Json) -> str:
        kind, of = tagged(bound)
        if kind == "trait_bound":
            return ("?" if of["modifier"] == "maybe" else "") + self.path(of["trait"])
        if kind == "use":
            return f"use<{', '.join(tagged(captured)[1] for captured in of)}>"
        return str(of)

    def _arguments(self, arguments: Json) -> str:
        if not arguments:
            return ""
        kind, of = tagged(arguments)
        if kind == "parenthesized":
            return f"({', '.join(map(self.type, of['inputs']))}){self._result(of['output'])}"
        written = [self._term(argument) for argument in of["args"]]
        for constraint in of["constraints"]:
            how, to = tagged(constraint["binding"])
            written.append(constraint["name"] + (f" = {self._term(to)}" if how == "equality" else f": {self.bounds(to)}"))
        return f"<{', '.join(written)}>" if written else ""

    def _term(self, term: Json) -> str:
        kind, of = tagged(term)
        return self.type(of) if kind == "type" else str(of if kind == "lifetime" else of["expr"])
