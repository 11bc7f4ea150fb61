"""The programs for the TypeScript generators. They are compiled in strict mode, which checks the generated types."""

from .style import Style, camel, pascal, quote, required_first


def object_literal(literals):
    return "{" + ", ".join(f"{quote(name)}: {literal}" for name, literal in literals.items()) + "}"


class TypeScript(Style):
    def grouped(self, call, **locations):
        """Returns an object literal for each location that has arguments, under the key that `locations` gives it."""
        groups = {}
        for location, key in locations.items():
            given = {
                it.name: call.arguments[it.name] for it in call.operation.located(location) if it.name in call.arguments
            }
            if given:
                groups[key] = quote(given["body"] if location == "body" else given)
        return groups


class OpenApiFetch(TypeScript):
    """openapi-fetch, with the types from openapi-typescript."""

    template = """
import createClient from "openapi-fetch";
import type { paths } from "./tertulia.js";

const client = createClient<paths>({ baseUrl: process.argv[2], headers: { authorization: "Bearer TOKEN" } });
CALLS
"""

    def call(self, call):
        parameters = self.grouped(call, path="path", query="query", header="header")
        options = self.grouped(call, body="body") | ({"params": object_literal(parameters)} if parameters else {})
        return f"await client.{call.operation.method}({quote(call.operation.path)}, {object_literal(options)});"


class HeyApi(TypeScript):
    """@hey-api/openapi-ts."""

    template = """
import * as api from "./client";
import { client } from "./client/client.gen";

client.setConfig({ baseUrl: process.argv[2], auth: "TOKEN", throwOnError: true });
async function main() {
CALLS
}
main();
"""

    def call(self, call):
        options = self.grouped(call, path="path", query="query", header="headers", body="body")
        return f"await api.{camel(call.operation.id)}({object_literal(options)});"


class Orval(TypeScript):
    """orval's default client, which uses axios."""

    template = """
import axios from "axios";
import * as api from "./client";

axios.defaults.baseURL = process.argv[2];
axios.defaults.headers.common.authorization = "Bearer TOKEN";
// Otherwise, a list in the query gets brackets. The document names this setting.
axios.defaults.paramsSerializer = { indexes: null };
async function main() {
CALLS
}
main();
"""

    def call(self, call):
        operation = call.operation
        arguments = self.positional_arguments(call, operation.located("path") + operation.located("body"), "undefined")
        if operation.located("query"):
            arguments.append(self.grouped(call, query="query").get("query", "undefined"))
        arguments.append(object_literal(self.grouped(call, header="headers")))
        return f"await api.{camel(operation.id)}({', '.join(arguments)});"


class Fetch(TypeScript):
    """openapi-generator's `typescript-fetch`."""

    template = """
import * as api from "./client";

const config = new api.Configuration({ basePath: process.argv[2], accessToken: "TOKEN" });
async function main() {
CALLS
}
main();
"""

    def call(self, call):
        arguments = {camel(name): literal for name, literal in self.named_arguments(call).items()}
        request = object_literal(arguments) if call.operation.parameters else ""
        return f"await new api.{pascal(call.operation.tag)}Api(config).{camel(call.operation.id)}({request});"

    def write_model(self, type_, value):
        return object_literal({camel(name): literal for name, literal in self.fields(type_, value).items()})

    def write_list(self, type_, value):
        items = f"[{self.items(type_, value)}]"
        return f"new Set({items})" if type_.keywords.get("uniqueItems") else items

    def write_time(self, _, value):
        return f"new Date({quote(value)})"


class Axios(Fetch):
    """openapi-generator's `typescript-axios`."""

    def call(self, call):
        arguments = self.positional_arguments(call, required_first(call.operation), "undefined")
        return (
            f"await new api.{pascal(call.operation.tag)}Api(config).{camel(call.operation.id)}({', '.join(arguments)});"
        )

    def write_model(self, type_, value):
        return object_literal(self.fields(type_, value))

    def write_time(self, _, value):
        return quote(value)
