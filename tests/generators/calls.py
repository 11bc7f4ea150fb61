"""Derives the calls to make: each request with only its required fields, and with each optional field in turn."""

import base64
import re
from dataclasses import dataclass

from .document import Operation

TOKEN = "ttk_token"
# The offset catches a client that drops the time zone.
TIME = "2031-02-03T04:05:06+02:00"
# A string field gets the first of these that it accepts. The first one needs escaping in JSON and in a URL.
TEXTS = ['café "con" leche & 1+1=2', "two coffees", "order-17", "5f0c1d2e3a4b5c6d"]
# Larger than what a regex engine with a small stack can match.
LARGE_BASE64 = base64.b64encode(bytes(range(256)) * 180).decode()


@dataclass
class Call:
    operation: Operation
    # The JSON values of the parameters that are set, by name. The request body is called `body`.
    arguments: dict

    def __str__(self):
        return f"{self.operation.id}({self.arguments})"[:300]


def all_calls(document):
    calls = []
    covered = set()

    # A generated method would wait for the end of an event stream, so the examples read those by hand.
    for operation in (it for it in document.operations if it.content_type != "text/event-stream"):
        required = {it.name: it.example or samples(it.type)[0] for it in operation.parameters if it.is_required}
        calls.append(Call(operation, required))

        # Operations that share a schema or a parameter share the generated code for it, so one of them tries every value.
        for parameter in (it for it in operation.parameters if it.location != "path"):
            key = (operation.method, parameter.name, parameter.type.name)
            values = samples(parameter.type, is_in_body=parameter.location == "body")
            calls += [
                Call(operation, required | {parameter.name: value}) for value in values[: 1 if key in covered else None]
            ]
            covered.add(key)

    return calls


def samples(type_, name="", is_in_body=True):
    """Returns valid values of a type: an ordinary one first, and then those that a client could mistake for unset."""
    keywords = type_.keywords
    match type_.kind:
        case "model":
            return model_samples(type_)
        case "list":
            lists = [[item] for item in samples(type_.item, is_in_body=is_in_body)]
            return lists + [[]] * (is_in_body and not keywords.get("minItems"))
        case "map":
            return [{"Order-Id": TEXTS[0], "snake_case": ""}, {}]
        case "free_object":
            return [{"drink": TEXTS[0], "snake_case": [1, True]}]
        case "enum":
            return keywords["enum"]
        case "time":
            return [TIME]
        case "boolean":
            return [True, False]
        case "number":
            return [1.5, 0.0]
        case "integer":
            lowest = keywords.get("minimum", 0)
            return [min(keywords.get("maximum", 7), 2**53 - 1), lowest]
        case "string" if name == "body_base64":
            return ["AP8=", "", LARGE_BASE64]
        case "string":
            texts = [text for text in TEXTS if accepts(keywords, text)]
            return [texts[0]] + [""] * (is_in_body and accepts(keywords, ""))


def model_samples(model):
    fields = model.fields
    minimal = {name: samples(fields[name], name)[0] for name in model.required}
    variants = [minimal | {name: value} for name, field in fields.items() for value in samples(field, name)]
    return [minimal] + [variant for variant in variants if variant != minimal]


def accepts(keywords, text):
    has_valid_length = keywords.get("minLength", 0) <= len(text) <= keywords.get("maxLength", len(text))
    return has_valid_length and re.search(keywords.get("pattern", ""), text) is not None
