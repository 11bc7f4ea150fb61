"""Reads an OpenAPI document, and validates values against its schemas."""

import re


class Operation:
    """An operation of the document."""

    def __init__(self, document, method, path, row):
        self.id, self.method, self.path = row["operationId"], method.upper(), path
        self.secured = bool(row.get("security"))
        self.parameters = [resolve(document, p) for p in row.get("parameters", [])]
        content = row.get("requestBody", {}).get("content", {}).get("application/json")
        self.schema = resolve(document, content["schema"]) if content else None
        named = [it["value"] for it in (content or {}).get("examples", {}).values()]
        self.example = named[0] if named else (content or {}).get("example")
        self.responses = {s: resolve(document, a) for s, a in row["responses"].items()}
        self.pattern = re.compile(re.sub(r"\{\w+\}", "[^/]+", re.escape(path).replace("\\{", "{")
                                         .replace("\\}", "}")) + r"\Z")

    def codes(self, status):
        content = self.responses.get(str(status), {}).get("content", {})
        return set(content.get("application/problem+json", {}).get("examples", {}))

    def may(self, code):
        return any(code in self.codes(status) for status in self.responses)

    def has(self, where, name=None):
        return any(p["in"] == where and name in (None, p["name"]) for p in self.parameters)


def resolve(document, value):
    for _ in range(8):
        if "$ref" not in value:
            break
        found = document
        for part in value["$ref"].removeprefix("#/").split("/"):
            found = found[part]
        value = found
    return value


def schema_errors(document, schema, value, where="$"):
    """What of a value does not fit a schema; the empty list when it fits."""
    schema = resolve(document, schema)
    for part in schema.get("allOf", []):
        found = schema_errors(document, part, value, where)
        if found:
            return found
    if value is None:
        return [f"{where} is null"]
    if "enum" in schema and value not in schema["enum"]:
        return [f"{where} is none of {schema['enum']}"]
    kinds = {"object": dict, "array": list, "string": str, "boolean": bool, "integer": int,
             "number": (int, float)}
    kind = kinds.get(schema.get("type"))
    if kind and (not isinstance(value, kind) or (kind is int and isinstance(value, bool))):
        return [f"{where} is no {schema['type']}"]
    if kind is int and not -(2**53) < value < 2**53:
        return [f"{where} is too large a number"]
    if schema.get("format") == "date-time":
        if not re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", value):
            return [f"{where} is no time"]
    found = []
    if kind is dict:
        known, rest = schema.get("properties", {}), schema.get("additionalProperties")
        found += [f"{where}.{n} is missing" for n in schema.get("required", []) if n not in value]
        for name, item in value.items():
            if name in known or rest:
                found += schema_errors(document, known.get(name, rest), item, f"{where}.{name}")
            else:
                found.append(f"{where}.{name} is not in the document")
    if kind is list:
        for index, item in enumerate(value):
            found += schema_errors(document, schema["items"], item, f"{where}[{index}]")
    return found


def operations(document):
    return [Operation(document, method, path, row) for path, rows in document["paths"].items()
            for method, row in rows.items() if isinstance(row, dict) and "operationId" in row]
