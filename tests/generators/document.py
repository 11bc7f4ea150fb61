"""Reads the types and operations of an OpenAPI document."""

import json
from dataclasses import dataclass
from pathlib import Path

JSON = "application/json"


class Type:
    """A schema, with its references resolved."""

    def __init__(self, schemas, schema):
        self._schemas = schemas
        self.name = None
        self.keywords = {}
        self._merge(schema)

    def _merge(self, schema):
        if "$ref" in schema:
            self.name = schema["$ref"].rpartition("/")[2]
            schema = self._schemas[self.name]
        for part in schema.get("allOf", []):
            self._merge(part)
        self.keywords |= schema

    @property
    def kind(self):
        """One of model, map, free_object, list, enum, time, string, integer, number and boolean."""
        declared = self.keywords["type"]
        if "enum" in self.keywords:
            return "enum"
        if self.keywords.get("format") == "date-time":
            return "time"
        if declared == "array":
            return "list"
        if declared != "object":
            return declared
        if "properties" in self.keywords:
            return "model"
        return "map" if self.keywords["additionalProperties"] else "free_object"

    @property
    def fields(self):
        return {name: Type(self._schemas, field) for name, field in self.keywords["properties"].items()}

    @property
    def required(self):
        return [name for name in self.keywords["properties"] if name in self.keywords.get("required", [])]

    @property
    def item(self):
        """The type of a list's items, or of a map's values."""
        return Type(self._schemas, self.keywords.get("items") or self.keywords["additionalProperties"])


@dataclass
class Parameter:
    """A parameter of an operation. Its location is path, query, header or body."""

    name: str
    location: str
    type: Type
    is_required: bool
    example: object = None


@dataclass
class Operation:
    id: str
    tag: str
    method: str
    path: str
    needs_token: bool
    # In the order of the document, followed by the body.
    parameters: list
    # The first successful response.
    status: int
    content_type: str | None
    response: Type | None

    def located(self, location):
        return [parameter for parameter in self.parameters if parameter.location == location]


class Document:
    def __init__(self, path):
        document = json.loads(Path(path).read_text(encoding="utf-8"))
        self.schemas = document["components"]["schemas"]
        self.operations = [
            self._operation(method, path, definition)
            for path, definitions in document["paths"].items()
            for method, definition in definitions.items()
        ]

    def _operation(self, method, path, definition):
        parameters = [
            Parameter(it["name"], it["in"], Type(self.schemas, it["schema"]), it["required"], it.get("example"))
            for it in definition.get("parameters", [])
        ]
        if body := definition.get("requestBody"):
            parameters.append(
                Parameter("body", "body", Type(self.schemas, body["content"][JSON]["schema"]), body["required"])
            )

        status, response = next(iter(definition["responses"].items()))
        content_type, media = next(iter(response.get("content", {}).items()), (None, None))
        response_type = media and Type(self.schemas, media["schema"])

        return Operation(
            definition["operationId"],
            definition["tags"][0],
            method.upper(),
            path,
            bool(definition["security"]),
            parameters,
            int(status),
            content_type,
            response_type,
        )
