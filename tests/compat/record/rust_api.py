#!/usr/bin/env python3
"""Prints Rust code that compiles only while the public API of a release is kept.

    rust_api.py DOC_DIRECTORY

The directory holds the rustdoc JSON of record/rust-api.sh (Rust 1.95). The code imports every public path,
calls every function with its released signature, destructures every struct and variant, implements
every trait and requires every implementation of a common trait.
"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Item = dict[str, Any]

# Each crate follows those that it depends on.
CRATES = ["quorate_raft", "quorate_storage", "quorate_engine", "quorate_dst"]
CRATES += ["quorate_kv", "quorate_etcd_api", "quorate_backup", "quorate", "quorate_cli"]
# Generated types may gain fields, and interfaces/COMMIT.txt lists their fields and RPCs.
PATHS_ONLY = ("quorate::api::proto::", "quorate_etcd_api::proto::")
# These have gained fields since 9d62c21, so only their released fields are checked.
GAINED_FIELDS = {"quorate::multiraft::RootState", "quorate::node::CoreConfig", "quorate_cli::config::Config"}
TRAITS = {"Clone", "Copy", "Debug", "Default", "Display", "Eq", "Error", "Hash", "Ord", "PartialEq", "PartialOrd"}
TRAITS |= {"Send", "Sync", "From", "FromStr", "Iterator", "Future"}
PRELUDE = {"Option", "Result", "Vec", "String", "Box", "Send", "Sync", "Clone", "Copy", "Default", "Eq", "Ord"}
PRELUDE |= {"PartialEq", "PartialOrd", "From", "Into", "AsRef", "Iterator", "IntoIterator", "Future", "Sized"}
PRELUDE |= {"Fn", "FnMut", "FnOnce"}
# rustdoc gives the path at which a foreign item is declared, which may be private.
REEXPORTS = [
    (r"(core|alloc|std)::(collections|ops|net|io|ffi|num)::(?:\w+::)+(\w+)", r"std::\2::\3"),
    (r"(core|alloc|std)::str::traits::(\w+)", r"std::str::\2"),
    (r"(core|alloc|std)::sync::poison::\w+::(\w+)", r"std::sync::\2"),
    (r"(core|alloc|std)::(task|slice|vec|future|os::unix::net)::\w+::(\w+)", r"std::\2::\3"),
    (r"std::sync::once_lock::(\w+)", r"std::sync::\1"),
    (r"(core|alloc)::(.*)", r"std::\2"),
    (r"(bytes|http_body|prost|prost_reflect)::(?:\w+::)*(\w+)", r"\1::\2"),
    (r"http::(?:\w+::)+(HeaderMap|HeaderValue|Request|Response|Uri)", r"http::\1"),
    (r"tonic::(?:status|request|response)::(\w+)", r"tonic::\1"),
    (r"tonic::transport::channel::(?:\w+::)*(\w+)", r"tonic::transport::\1"),
    (r"tonic::codec::decode::(\w+)", r"tonic::\1"),
    (r"tokio::sync::mpsc::\w+::(\w+)", r"tokio::sync::mpsc::\1"),
    (r"tokio::sync::(?:semaphore|notify|mutex)::(\w+)", r"tokio::sync::\1"),
    (r"tokio::(io|net|runtime)::(?:\w+::)+(\w+)", r"tokio::\1::\2"),
    (r"serde_core::(.*)", r"serde::\1"),
    (r"clap_builder::(?:\w+::)+(\w+)", r"clap::\1"),
    (r"tracing_core::metadata::(\w+)", r"tracing::metadata::\1"),
    (r"tonic::client::\w+::(\w+)", r"tonic::client::\1"),
    (r"tower_service::Service", r"tonic::codegen::Service"),
    (r"(std::.*|tonic::body::Body|tonic::codegen::\w+|tokio::sync::oneshot::\w+)", r"\1"),
]


class UnnameableError(Exception):
    """A type has no public path, or comes from a crate that the tests do not depend on."""


class Crate:
    def __init__(self, file: Path, foreign: dict[str, str]) -> None:
        doc = json.loads(file.read_text())
        self.index: dict[str, Item] = doc["index"]
        self.declared = {int(key): "::".join(it["path"]) for key, it in doc["paths"].items()}
        self.foreign = foreign
        self.public: dict[int, list[str]] = {}
        # Each module that re-exports all of another crate's module, with that module.
        self.foreign_globs: list[tuple[str, str]] = []
        self.walk(self.item(doc["root"]), self.item(doc["root"])["name"])
        # What `Self` stands for in the signatures that are being written.
        self.this = "Self"

    def item(self, number: int) -> Item:
        return self.index[str(number)]

    def walk(self, module: Item, path: str) -> None:
        for item in map(self.item, module["inner"]["module"]["items"]):
            use = item["inner"].get("use")
            name, number = (use["name"], use["id"]) if use else (item["name"], item["id"])
            target = self.index.get(str(number))
            if use and use["is_glob"]:
                if target:
                    self.walk(target, path)
                else:
                    self.foreign_globs.append((path, self.declared[number]))
                continue
            self.public.setdefault(number, []).append(f"{path}::{name}")
            if target and "module" in target["inner"]:
                self.walk(target, f"{path}::{name}")

    def exports(self) -> dict[str, str]:
        """The shortest public path of each item, by the path at which it is declared."""
        return {self.declared[it]: self.name(it) for it in self.public if it in self.declared}

    def name(self, number: int) -> str:
        if number in self.public:
            return min(self.public[number], key=lambda it: (len(it), it))
        declared = self.declared.get(number, "")
        if declared in self.foreign:
            return self.foreign[declared]
        last = declared.rsplit("::")[-1]
        if re.match(r"(core|alloc)::(?!fmt)", declared) and last in PRELUDE:
            return last
        for pattern, replacement in REEXPORTS:
            if found := re.fullmatch(pattern, declared):
                return found.expand(replacement)
        raise UnnameableError(declared)

    def path(self, path: Item) -> str:
        name, args = self.name(path["id"]), path["args"]
        if args and "parenthesized" in args:
            return name + self.signature(args["parenthesized"]["inputs"], args["parenthesized"]["output"])
        args = args["angle_bracketed"] if args else {"args": [], "constraints": []}
        words = [self.type(it["type"]) if "type" in it else it.get("lifetime") or it["const"]["expr"] for it in args["args"]]
        for it in args["constraints"]:
            equal, bounds = it["binding"].get("equality"), it["binding"].get("constraint")
            words.append(it["name"] + (f" = {self.type(equal['type'])}" if equal else f": {self.bounds(bounds)}"))
        return f"{name}<{', '.join(words)}>" if words else name

    def signature(self, inputs: list[Item], output: Item | None) -> str:
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def bounds(self, bounds: list[Item]) -> str:
        def bound(it: Item) -> str:
            if "outlives" in it:
                return str(it["outlives"])
            trait = it["trait_bound"]
            binder = "".join(f"for<{param['name']}> " for param in trait["generic_params"])
            return binder + ("?" if trait["modifier"] == "maybe" else "") + self.path(trait["trait"])

        return " + ".join(bound(it) for it in bounds if "use" not in it)

    def type(self, of: Item) -> str:
        ((kind, it),) = of.items()
        match kind:
            case "primitive" if it != "never":
                return str(it)
            case "generic":
                return self.this if it == "Self" else str(it)
            case "resolved_path":
                return self.path(it)
            case "tuple":
                return f"({', '.join(map(self.type, it))}{',' if len(it) == 1 else ''})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array" if it["len"].isalnum():
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "borrowed_ref":
                target = self.type(it["type"])
                target = f"({target})" if re.match(r"(dyn|impl) .*\+", target) else target
                return "&" + (f"{it['lifetime']} " if it["lifetime"] else "") + "mut " * it["is_mutable"] + target
            case "dyn_trait":
                words = [self.path(trait["trait"]) for trait in it["traits"]]
                return "dyn " + " + ".join([*words, *filter(None, [it["lifetime"]])])
            case "impl_trait":
                return f"impl {self.bounds(it)}"
            case "function_pointer":
                return "fn" + self.signature([arg for _, arg in it["sig"]["inputs"]], it["sig"]["output"])
            case "qualified_path":
                owner, trait = self.type(it["self_type"]), it["trait"]
                return (f"<{owner} as {self.path(trait)}>" if trait and trait["path"] else owner) + f"::{it['name']}"
        raise UnnameableError(kind)

    def generics(self, *lists: Item) -> tuple[str, str]:
        """The parameters and the where clause."""
        lifetimes, others, clauses = [], [], []
        for generics in lists:
            for param in generics["params"]:
                name, kind = param["name"], param["kind"]
                if "lifetime" in kind:
                    lifetimes.append(name)
                elif "const" in kind:
                    others.append(f"const {name}: {self.type(kind['const']['type'])}")
                elif not kind["type"]["is_synthetic"]:
                    others.append(f"{name}: {self.bounds(kind['type']['bounds'])}".removesuffix(": "))
            for predicate in (it["bound_predicate"] for it in generics["where_predicates"]):
                clauses.append(f"{self.type(predicate['type'])}: {self.bounds(predicate['bounds'])}")
        params = ", ".join(lifetimes + others)
        return f"<{params}>" if params else "", f" where {', '.join(clauses)}" if clauses else ""

    def annotation(self, of: Item | None) -> str:
        """`: TYPE` for a `let`, or nothing if the type cannot be written there."""
        try:
            text = self.type(of) if of else "()"
        except UnnameableError:
            return ""
        return "" if "impl " in text else f": {text}"

    def call(self, callee: str, function: Item, *outer: Item) -> str:
        params, where = self.generics(*outer, function["generics"])
        types = [self.type(it) for _, it in function["sig"]["inputs"]]
        names = [chr(ord("a") + n) for n in range(len(types))]
        inputs = ", ".join(f"{name}: {it}" for name, it in zip(names, types, strict=True))
        explicit = ", ".join(explicit_params(function["generics"]))
        call = callee + (f"::<{explicit}>" if explicit else "") + f"({', '.join(names)})"
        is_async = function["header"]["is_async"]
        body = f"let _{self.annotation(function['sig']['output'])} = {call}{'.await' * is_async};"
        return f"{'async ' * is_async}fn _N{params}({inputs}){where} {{ {body} }}"

    def destructure(self, owner: str, item: Item, constructor: str, kind: Any) -> str:
        """Matches a struct or variant. A further field is an error if callers can write a literal of it."""
        shape = kind if isinstance(kind, dict) else {}
        named = shape.get("plain") or shape.get("struct") or {}
        numbers = shape.get("tuple") or named.get("fields", [])
        fields = [self.item(it) for it in numbers if it is not None]
        is_open = None in numbers or named.get("has_stripped_fields", False)
        is_open = is_open or "non_exhaustive" in item["attrs"] or constructor in GAINED_FIELDS
        pattern = ", ".join([f"{it['name']}: f{n}" for n, it in enumerate(fields)] + [".."] * is_open)
        types = [self.annotation(it["inner"]["struct_field"]).replace(": ", ": &", 1) for it in fields]
        body = "".join(f"let _{it} = f{n}; " for n, it in enumerate(types))
        return owner.replace("BODY", f"if let {constructor} {{ {pattern} }} = it {{ {body}}}")

    def implementation(self, path: str, trait: Item) -> str:
        """Implements the required methods, so that a further one is an error."""
        self.this = "Self"
        if trait["generics"]["params"]:
            raise UnnameableError("a type parameter")
        methods = []
        for member in map(self.item, trait["items"]):
            function = member["inner"].get("function")
            if function is None:
                raise UnnameableError("an associated type or constant")
            if not function["has_body"]:
                params, where = self.generics(function["generics"])
                inputs = ", ".join(f"{it if it == 'self' else '_'}: {self.type(of)}" for it, of in function["sig"]["inputs"])
                output = f" -> {self.type(function['sig']['output'])}" if function["sig"]["output"] else ""
                if "impl " in output:
                    raise UnnameableError("an opaque return type")
                methods.append(f"fn {member['name']}{params}({inputs}){output}{where} {{ loop {{}} }}")
        if any(it not in ("Send", "Sync", "'static", "std::fmt::Debug", "Clone", "Copy", "") for it in self.bounds(trait["bounds"]).split(" + ")):
            raise UnnameableError("a supertrait")
        return f"fn _N() {{ #[derive(Clone, Copy, Debug)] struct It; impl {path} for It {{ {' '.join(methods)} }} }}"

    def checks(self) -> Iterator[tuple[str, str]]:
        """The name of each public item, and a line of code that uses it."""
        for number, paths in self.public.items():
            yield from ((path, f"use {path} as _;") for path in paths)
            path = self.name(number)
            if str(number) in self.index and not path.startswith(PATHS_ONLY):
                yield from self.checks_of(path, self.item(number))

    def attempt(self, name: str, write: Any, *args: Any) -> tuple[str, str]:
        try:
            return name, write(*args)
        except UnnameableError as error:
            return name, f"// The signature of {name} is not checked: it has {error}."

    def checks_of(self, path: str, item: Item) -> Iterator[tuple[str, str]]:
        ((kind, inner),) = item["inner"].items()
        if kind == "function":
            yield self.attempt(f"{path}()", self.call, path, inner)
        elif kind in ("constant", "static"):
            yield f"{path}:", f"fn _N() {{ let _{self.annotation(inner['type']).replace(': ', ': &', 1)} = &{path}; }}"
        elif kind == "trait":
            yield self.attempt(f"impl {path}", self.implementation, path, inner)
            self.this = "It"
            params = inner["generics"]["params"]
            args = {"angle_bracketed": {"args": [{"type": {"generic": it["name"]}} for it in params], "constraints": []}}
            trait = {"id": item["id"], "args": args}
            bound = {"trait_bound": {"trait": trait, "generic_params": [], "modifier": ""}}
            outer = {"params": [{"name": "It", "kind": {"type": {"is_synthetic": False, "bounds": [bound]}}}], "where_predicates": []}
            for member in map(self.item, inner["items"]):
                if "function" in member["inner"]:
                    callee = f"<It as {self.path(trait)}>::{member['name']}"
                    yield self.attempt(f"{path}::{member['name']}", self.call, callee, member["inner"]["function"], inner["generics"], outer)
        elif kind in ("struct", "enum"):
            yield from self.checks_of_type(path, item, inner)

    def checks_of_type(self, path: str, item: Item, inner: Item) -> Iterator[tuple[str, str]]:
        arguments = ", ".join(it["name"] for it in inner["generics"]["params"])
        self.this = f"{path}<{arguments}>" if arguments else path
        try:
            params, where = self.generics(inner["generics"])
        except UnnameableError as error:
            yield f"{path} {{}}", f"// The members of {path} are not checked: it has {error}."
            return
        owner = f"fn _N{params}(it: &{self.this}){where} {{ BODY }}"
        if "kind" in inner and "{ .. }" not in (line := self.destructure(owner, item, path, inner["kind"])):
            yield f"{path} {{}}", line
        for variant in map(self.item, inner.get("variants", [])):
            name = f"{path}::{variant['name']}"
            kind = variant["inner"]["variant"]["kind"]
            yield name, self.destructure(owner, variant, name, kind) if kind != "plain" or arguments else f"use {name} as _;"

        traits = set()
        for block in (self.item(it)["inner"]["impl"] for it in inner["impls"]):
            trait = block["trait"]
            if trait is None:
                yield from self.members(path, block)
            elif not (arguments or block["blanket_impl"] or block["is_negative"] or block["generics"]["params"]):
                is_wanted = trait["id"] in self.public or trait["path"].split("::")[-1] in TRAITS
                if is_wanted and block["for"].get("resolved_path", {}).get("id") == item["id"]:
                    self.this = path
                    traits.add(self.attempt("", self.path, trait)[1])
        if bounds := " + ".join(sorted(it for it in traits if "//" not in it and "&" not in it)):
            yield f"{path}: traits", f"fn _N() where {path}: {bounds} {{}}"

    def members(self, path: str, block: Item) -> Iterator[tuple[str, str]]:
        self.this = self.type(block["for"])
        for member in map(self.item, block["items"]):
            name, callee = f"{path}::{member['name']}", f"<{self.this}>::{member['name']}"
            if "function" in member["inner"]:
                _, line = self.attempt(name, self.call, callee, member["inner"]["function"], block["generics"])
                is_generic = block["generics"]["params"] or member["inner"]["function"]["generics"]["params"]
                yield name, f"fn _N() {{ let _ = {callee}; }}" if line.startswith("//") and not is_generic else line
            else:
                params, where = self.generics(block["generics"])
                annotation = self.annotation(member["inner"]["assoc_const"]["type"])
                yield name, f"fn _N{params}(){where} {{ let _{annotation} = {callee}; }}"


def explicit_params(generics: Item) -> list[str]:
    params = generics["params"]
    return [it["name"] for it in params if "const" in it["kind"] or it["kind"].get("type", {}).get("is_synthetic") is False]


def all_checks(directory: Path) -> dict[str, str]:
    checks: dict[str, str] = {}
    foreign: dict[str, str] = {}
    for file in sorted(directory.glob("*.json"), key=lambda it: CRATES.index(it.stem)):
        crate = Crate(file, foreign)
        checks.update(crate.checks())
        for module, source in crate.foreign_globs:
            paths = [module + it.removeprefix(source) for it in checks if re.fullmatch(rf"{source}::\w+", it)]
            checks.update((it, f"use {it} as _;") for it in paths)
        foreign = crate.exports() | foreign
    return dict(sorted(checks.items()))


def main() -> None:
    directory = Path(sys.argv[1])
    checks = all_checks(directory)
    print(f"// The public Rust API of {directory.name}, without test features. Generated by tests/compat/record/rust_api.py.")
    print("// Nothing here runs. If a line does not compile, restore the item that it uses.")
    imports: dict[str, list[str]] = {}
    for line in checks.values():
        if found := re.fullmatch(r"use (.*)::(\w+) as _;", line):
            imports.setdefault(found[1], []).append(f"{found[2]} as _")
    for module, names in imports.items():
        print(f"use {module}::{{{', '.join(names)}}};")
    # One line for each type or trait, and one for the other items of each module.
    owners: dict[str, list[str]] = {}
    for number, (name, line) in enumerate(checks.items()):
        if line.startswith("//"):
            print(line)
        elif not line.startswith("use "):
            found = re.search(r"quorate.*?::[A-Z][a-z]\w*", name)
            owner = found[0] if found else name.rpartition("::")[0]
            owners.setdefault(owner, []).append(line.replace("fn _N", f"fn _{number}", 1))
    for lines in owners.values():
        print(" ".join(lines))


if __name__ == "__main__":
    main()
