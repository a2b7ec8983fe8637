"""Reads the public Rust items of all workspace crates from rustdoc's JSON output.

An item is identified by its public paths, not by where it is defined. An item may therefore be renamed or moved, even
to another crate, as long as `pub use` keeps the old path.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from facts import NEEDS, Surface
from rust_types import Json, Writer, tagged

FORMAT = 61
# Other projects may depend on these crates. All other crates are internal.
API_CRATES = ("rampmeter_api", "rampmeter_tower")
HIDDEN = {"other": "#[doc(hidden)]"}
# These traits are ignored, because code cannot refer to them on stable Rust.
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}
# These names occur in several modules of the standard library, so they are written with their module.
AMBIGUOUS = {"Error", "Result", "Ordering", "Write", "Iter", "IntoIter", "Sender", "Receiver"}
PATH = re.compile(r"\b\w+(?:::\w+)+")


@dataclass(frozen=True)
class Item:
    crate: str
    id: int


class Workspace:
    def __init__(self, folder: Path) -> None:
        self._crates = {file.stem: json.loads(file.read_bytes()) for file in sorted(folder.glob("*.json"))}
        self._defined: dict[tuple[str, ...], Item] = {}
        for name, crate in self._crates.items():
            if crate["format_version"] != FORMAT:
                raise SystemExit(f"rustdoc wrote format {crate['format_version']}, but {__file__} expects {FORMAT}")
            for id, summary in crate["paths"].items():
                if id in crate["index"] and summary["crate_id"] == 0:
                    self._defined[summary["kind"], *summary["path"]] = Item(name, int(id))
        self._items: dict[str, Item] = {}
        for name, crate in self._crates.items():
            self._items.update(self._walk(name, (Item(name, crate["root"]),)))
        self._names = self._shortest(self._items)
        self._impls: dict[Item, list[Item]] = defaultdict(list)
        for name, crate in self._crates.items():
            for id, item in crate["index"].items():
                impl = item["inner"].get("impl")
                if impl and not impl["blanket_impl"] and (owner := self._owner(name, impl)):
                    self._impls[owner].append(Item(name, int(id)))

    def record(self, earlier: Iterable[Surface], api_crates: Collection[str] = API_CRATES) -> Surface:
        """Returns what a new release promises: what the API crates expose, and what `earlier` releases promised.

        An item's facts are listed under its shortest promised path. Its other promised paths refer to that one.
        """
        paths = {path for path in self._items if path.partition("::")[0] in api_crates}
        promised = self._exposed(paths, api_crates)
        for release in earlier:
            for path in release.keys() & self._items.keys():
                item = self._items[path]
                paths.add(path)
                then = self._renamed(release[path], self._names)
                # A requirement on users stays recorded, because leaving it out would promise more.
                kept = (then & self._facts(item)) | {fact for fact in then if fact.startswith(NEEDS)}
                promised.setdefault(item, set()).update(kept)
        names = self._names | self._shortest(paths)
        aliases = {path: {f"same as: {names[self._items[path]]}"} for path in paths}
        return aliases | {names[item]: self._renamed(facts, names) for item, facts in promised.items()}

    def beside(self, released: Surface) -> tuple[Surface, Surface]:
        """Returns the released interface, with the paths in its facts updated, and the current interface."""
        then = {path: self._renamed(facts, self._names) for path, facts in released.items()}
        now = {}
        for path in released.keys() & self._items.keys():
            item = self._items[path]
            is_alias = any(fact.startswith("same as: ") for fact in released[path])
            now[path] = {f"same as: {self._names[item]}"} if is_alias else self._facts(item)
        return then, now

    def _shortest(self, paths: Iterable[str]) -> dict[Item, str]:
        """Returns the shortest of the given paths for each item."""
        names: dict[Item, str] = {}
        for path in sorted(paths, key=lambda path: (path.count("::"), path)):
            names.setdefault(self._items[path], path)
        return names

    def _renamed(self, facts: set[str], names: dict[Item, str]) -> set[str]:
        """Returns the facts with the path of each workspace item replaced by its path in `names`."""

        def rename(path: re.Match[str]) -> str:
            return names[self._items[path[0]]] if path[0] in self._items else path[0]

        return {_one_spelling(PATH.sub(rename, fact)) for fact in facts}

    def _exposed(self, paths: set[str], api_crates: Collection[str]) -> dict[Item, set[str]]:
        """Returns the facts of the items at `paths`, and of every item that users can reach from the API crates."""
        pending = {self._items[path] for path in paths}
        # A conversion in an API crate is listed under the type that it produces, which may be an internal one.
        pending.update(item for item in self._names if any(impl.crate in api_crates for impl in self._impls[item]))
        exposed = {}
        while pending:
            item = pending.pop()
            exposed[item] = self._visible_facts(item, api_crates)
            mentioned = (path for fact in exposed[item] for path in PATH.findall(fact))
            pending.update({self._items[path] for path in mentioned if path in self._items} - exposed.keys())
        return exposed

    def _visible_facts(self, item: Item, api_crates: Collection[str]) -> set[str]:
        """Returns an item's facts, without hidden methods and without the impls that other internal crates add."""
        crates = {item.crate, *api_crates}
        return self._facts(item, lambda part: part.crate in crates and HIDDEN not in self._json(part)["attrs"])

    def _json(self, item: Item) -> Json:
        return self._crates[item.crate]["index"][str(item.id)]

    def _find(self, crate: str, id: int) -> Item | None:
        """Resolves a crate's rustdoc ID to a workspace item, if any. A plain alias of a struct gives the struct."""
        index, summary = self._crates[crate]["index"], self._crates[crate]["paths"].get(str(id))
        if str(id) in index and index[str(id)]["crate_id"] == 0:
            item: Item | None = Item(crate, id)
        else:
            item = self._defined.get((summary["kind"], *summary["path"])) if summary else None
        if item and (alias := self._json(item)["inner"].get("type_alias")):
            to = alias["type"].get("resolved_path")
            if to and not to["args"] and (target := self._find(item.crate, to["id"])):
                struct = self._json(target)["inner"].get("struct")
                # Only structs with named fields qualify: an alias cannot construct a tuple struct or import variants.
                if struct and tagged(struct["kind"])[0] == "plain":
                    return target
        return item

    def _children(self, module: Item, seen: tuple[Item, ...] = ()) -> dict[tuple[str, bool], Item]:
        """Returns a module's items, keyed by (name, is_module) because a function and a module may share a name."""
        inner = tagged(self._json(module)["inner"])[1]
        own, globbed = {}, {}
        for id in inner.get("items", inner.get("variants")):
            child = self._json(Item(module.crate, id))
            use = child["inner"].get("use")
            target = self._find(module.crate, use["id"] if use else id)
            if use and use["is_glob"]:
                if target and target not in seen:
                    globbed.update(self._children(target, (*seen, module)))
            else:
                # An item from an external crate has no target, so the `use` declaration represents it.
                target = target or Item(module.crate, id)
                own[use["name"] if use else child["name"], "module" in self._json(target)["inner"]] = target
        return globbed | own

    def _walk(self, prefix: str, modules: tuple[Item, ...]) -> Iterator[tuple[str, Item]]:
        for (name, is_module), child in self._children(modules[-1]).items():
            if not is_module:
                yield f"{prefix}::{name}", child
            elif child not in modules:
                yield from self._walk(f"{prefix}::{name}", (*modules, child))

    def _owner(self, crate: str, impl: Json) -> Item | None:
        """Returns the first workspace item that an `impl` mentions, looking at its type first and then its trait."""
        found = (self._find(crate, id) for id in _ids([impl["for"], impl["trait"]]))
        return next(filter(None, found), None)

    def _writer(self, crate: str) -> Writer:
        def name_of(id: int) -> str:
            if (item := self._find(crate, id)) in self._names:
                return self._names[item]
            if not (summary := self._crates[crate]["paths"].get(str(id))):
                # A type that is defined inside a block, for example by a macro, has no path.
                return "_"
            path: list[str] = summary["path"]
            if path[0] in ("std", "core", "alloc"):
                return f"{path[1]}::{path[-1]}" if path[-1] in AMBIGUOUS else path[-1]
            # For a workspace item that has no public path, use only the name.
            return path[-1] if path[0] in self._crates else "::".join(path)

        return Writer(name_of)

    def _facts(self, item: Item, include: Callable[[Item], bool] = lambda _: True) -> set[str]:
        """Returns an item's facts. `include` selects the impls, and the members of those impls, that count."""
        write, (kind, of) = self._writer(item.crate), tagged(self._json(item)["inner"])
        facts = {f"kind: {kind}"}
        match kind:
            case "struct":
                facts.update(self._fields(item, ""))
            case "enum":
                variants = {self._json(each)["name"]: each for each in (Item(item.crate, id) for id in of["variants"])}
                for name, variant in variants.items():
                    facts.update(self._fields(variant, f"{name} "))
                if "non_exhaustive" not in self._json(item)["attrs"]:
                    facts.add(f"a full match has: {', '.join(sorted(variants))}")
            case "trait":
                facts.update(f"implies {write.bounds([bound])}" for bound in of["bounds"])
                facts.update(f"{NEEDS}{write.bounds([bound])}" for bound in of["bounds"])
                facts.update(["can be dyn"] if of["is_dyn_compatible"] else [])
                for member in (self._json(Item(item.crate, id)) for id in of["items"]):
                    facts.update(_member(write, member["name"], member))
                    if _is_required(member):
                        facts.add(f"{NEEDS}an implementation of {member['name']}")
            case "use":
                facts.add(f"is: {write.name_of(of['id'])}")
            case "function" | "constant" | "static" | "type_alias":
                facts = set(_member(write, kind, self._json(item)))
        if kind in ("struct", "enum", "trait"):
            facts.add(f"parameters: {write.generics(of['generics']) or 'none'}")
        for impl in filter(include, self._impls[item]):
            facts.update(self._implemented(impl, self._names[item], include))
        return set(map(_one_spelling, facts))

    def _fields(self, item: Item, prefix: str) -> Iterator[str]:
        """Yields the facts about the fields of a struct or an enum variant."""
        write, whole = self._writer(item.crate), self._json(item)
        inner = tagged(whole["inner"])[1]
        shape, of = tagged(inner["kind"])
        ids = of["fields"] if isinstance(of, dict) else of or []
        has_private = of["has_stripped_fields"] if isinstance(of, dict) else None in ids
        fields = [self._json(Item(item.crate, id)) for id in ids if id is not None]
        for field in fields:
            yield f"{prefix}field {field['name']}: {write.type(field['inner']['struct_field'])}"
        if prefix:
            yield f"{prefix}is a variant" + (f": {inner['discriminant']['value']}" if inner["discriminant"] else "")
        if not has_private and "non_exhaustive" not in whole["attrs"]:
            names = ", ".join(sorted(field["name"] for field in fields))
            yield f"{prefix}literal: " + ("unit" if of is None else f"({names})" if shape == "tuple" else f"{{{names}}}")

    def _implemented(self, item: Item, owner: str, include: Callable[[Item], bool]) -> Iterator[str]:
        write, impl = self._writer(item.crate), self._json(item)["inner"]["impl"]
        members = [self._json(Item(item.crate, id)) for id in impl["items"] if include(Item(item.crate, id))]
        subject, generics = write.type(impl["for"]), write.generics(impl["generics"])
        where = "" if subject == owner else f" for {subject}"
        if not impl["trait"]:
            for member in members:
                for fact in _member(write, f"{member['name']}{generics}{where}", member):
                    # Replace the type's name with `Self`, so that both spellings compare equal.
                    yield PATH.sub(lambda path: "Self" if path[0] == subject else path[0], fact)
        elif not impl["is_negative"] and (trait := write.path(impl["trait"])) not in UNSTABLE_TRAITS:
            yield f"impl{generics} {trait}{where}"
            for member in members:
                if "assoc_type" in member["inner"]:
                    yield from _member(write, f"{trait}{where} {member['name']}", member)


def _one_spelling(fact: str) -> str:
    """Removes the differences in how the versions of rustdoc write the same type."""
    return re.sub(r"\bInfallible\b", "!", fact).replace("Sync + Send", "Send + Sync")


def _member(write: Writer, name: str, item: Json) -> Iterator[str]:
    kind, of = tagged(item["inner"])
    if kind == "function":
        yield f"{name}: {write.function(of)}"
        if of["header"]["is_const"]:
            yield f"{name} is const"
    else:
        yield f"{name}: {write.type(of['type']) if of['type'] else write.bounds(of['bounds'])}"


def _is_required(member: Json) -> bool:
    kind, of = tagged(member["inner"])
    return not of[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]


def _ids(value: Json) -> Iterator[int]:
    if isinstance(value, dict):
        if "id" in value:
            yield value["id"]
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from _ids(each)
