"""The programs for openapi-generator's Go, Java and Rust clients, and for NSwag's C# client."""

from .style import Style, camel, pascal, quote, required_first, snake


class Go(Style):
    template = """
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"time"

	. "journey/tertulia"
)

// check exits if the last result of a call is an error.
func check(results ...any) {
	if err := results[len(results)-1]; err != nil {
		log.Fatal(err)
	}
}

func parse[T any](text string) (value T) {
	check(json.Unmarshal([]byte(text), &value))
	return value
}

func with[T any](model *T, set func(*T)) T {
	set(model)
	return *model
}

func main() {
	settings := NewConfiguration()
	settings.Servers = ServerConfigurations{{URL: os.Args[1]}}
	client := NewAPIClient(settings)
	ctx := context.WithValue(context.Background(), ContextAccessToken, "TOKEN")
CALLS
}
"""

    def call(self, call):
        operation = call.operation
        path = ["ctx", *self.positional_arguments(call, operation.located("path"), None)]
        others = self.named_arguments(call, [it for it in operation.parameters if it.location != "path"])
        setters = "".join(f".{pascal(name)}({literal})" for name, literal in others.items())
        return f"check(client.{pascal(operation.tag)}API.{pascal(operation.id)}({', '.join(path)}){setters}.Execute())"

    def type_name(self, type_):
        plain = {"string": "string", "map": "map[string]string", "free_object": "map[string]any", "time": "time.Time"}
        return plain.get(type_.kind, type_.name)

    def write_model(self, type_, value):
        fields = self.fields(type_, value)
        required = ", ".join(fields.pop(name) for name in type_.required)
        setters = "; ".join(f"it.Set{pascal(name)}({literal})" for name, literal in fields.items())
        return f"with(New{type_.name}({required}), func(it *{type_.name}) {{ {setters} }})"

    def write_list(self, type_, value):
        return f"[]{self.type_name(type_.item)}{{{self.items(type_, value)}}}"

    def write_map(self, type_, value):
        return f"parse[{self.type_name(type_)}](`{quote(value)}`)"

    write_free_object = write_time = write_map


class Java(Style):
    template = """
import dev.tertulia.client.*;
import dev.tertulia.client.api.*;
import dev.tertulia.client.model.*;
import java.time.OffsetDateTime;
import java.util.*;

public class Calls {
  public static void main(String[] args) throws Exception {
    var client = new ApiClient();
    client.updateBaseUri(args[0]);
    client.setRequestInterceptor(it -> it.header("Authorization", "Bearer TOKEN"));
CALLS
  }
}
"""

    def call(self, call):
        arguments = self.positional_arguments(call, required_first(call.operation), "null")
        return f"new {pascal(call.operation.tag)}Api(client).{camel(call.operation.id)}({', '.join(arguments)});"

    def write_model(self, type_, value):
        return f"new {type_.name}()" + "".join(
            f".{camel(name)}({literal})" for name, literal in self.fields(type_, value).items()
        )

    def write_list(self, type_, value):
        return f"{'Set' if type_.keywords.get('uniqueItems') else 'List'}.of({self.items(type_, value)})"

    def write_map(self, _, value):
        return f"client.getObjectMapper().readValue({quote(quote(value))}, Map.class)"

    write_free_object = write_map

    def write_enum(self, type_, value):
        return f"{type_.name}.fromValue({quote(value)})"

    def write_time(self, _, value):
        return f"OffsetDateTime.parse({quote(value)})"

    def write_integer(self, type_, value):
        return f"{value}L" if type_.keywords["format"] == "int64" else str(value)


class Rust(Style):
    template = """
use tertulia_client::apis::{configuration::Configuration, *};
use tertulia_client::models::*;

/// Builds a map, an enum or a time. Request objects are built with their constructors.
fn parse<T: serde::de::DeserializeOwned>(json: &str) -> T {
    serde_json::from_str(json).unwrap()
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let config = Configuration {
        base_path: std::env::args().nth(1).unwrap(),
        bearer_access_token: Some("TOKEN".to_owned()),
        ..Configuration::new()
    };
CALLS
}
"""

    def call(self, call):
        arguments = ["&config", *self.positional_arguments(call, required_first(call.operation), "None")]
        function = f"{snake(call.operation.tag)}_api::{call.operation.id}"

        # The closure gives each call a stack frame of its own. Together, their futures would overflow the stack.
        return f"(|| runtime.block_on({function}({', '.join(arguments)})).map(drop).unwrap())();"

    def argument(self, parameter, value):
        literal = quote(value) if parameter.type.kind == "string" else super().argument(parameter, value)
        return literal if parameter.is_required else f"Some({literal})"

    def write_model(self, type_, value):
        fields = self.fields(type_, value)
        required = ", ".join(fields.pop(name) for name in type_.required)

        optional = ""
        for name, literal in fields.items():
            boxed = f"Box::new({literal})" if type_.fields[name].kind == "model" else literal
            optional += f"{name}: Some({boxed}), "
        return f"{type_.name} {{ {optional}..{type_.name}::new({required}) }}"

    def write_list(self, type_, value):
        return f"vec![{self.items(type_, value)}]"

    def write_string(self, _, value):
        return f"{quote(value)}.to_owned()"

    def write_map(self, _, value):
        return f"parse({quote(quote(value))})"

    write_free_object = write_enum = write_time = write_map


class CSharp(Style):
    """With its default options, NSwag makes a class of the first word of an operation id, and a method of the rest."""

    template = """
using System;
using System.Collections.Generic;
using System.Net.Http;
using MyNamespace;
using Newtonsoft.Json;

var http = new HttpClient { BaseAddress = new Uri(args[0]) };
http.DefaultRequestHeaders.Authorization = new("Bearer", "TOKEN");
CALLS
"""

    def call(self, call):
        verb, _, rest = call.operation.id.partition("_")
        arguments = self.positional_arguments(call, call.operation.parameters, "null")
        return f"await new {verb.capitalize()}Client(http).{rest.capitalize()}Async({', '.join(arguments)});"

    def write_model(self, type_, value):
        fields = self.fields(type_, value)

        # An optional enum is a string in C#.
        fields |= {
            name: quote(value[name])
            for name in value
            if type_.fields[name].kind == "enum" and name not in type_.required
        }
        assignments = ", ".join(f"{name.capitalize()} = {literal}" for name, literal in fields.items())
        return f"new {type_.name} {{ {assignments} }}"

    def write_list(self, type_, value):
        return f"[{self.items(type_, value)}]"

    def write_map(self, type_, value):
        return f"JsonConvert.DeserializeObject<{type_.name or 'Dictionary<string, object>'}>({quote(quote(value))})"

    write_free_object = write_map

    def write_enum(self, type_, value):
        return f"{type_.name}.{value.capitalize()}"

    def write_time(self, _, value):
        return f"DateTimeOffset.Parse({quote(value)})"
