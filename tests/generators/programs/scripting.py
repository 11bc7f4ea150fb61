"""The programs for openapi-generator's Ruby and PHP clients."""

from .style import Style, camel, pascal, quote


class Ruby(Style):
    template = """
require "time"
require "tertulia_client"
include TertuliaClient

TertuliaClient.configure do |config|
  config.scheme, config.host = ARGV[0].split("://")
  config.access_token = "TOKEN"
  # Otherwise, a list in the query gets indexes. The document names this setting.
  config.params_encoding = :multi
end
CALLS
"""

    def call(self, call):
        operation = call.operation
        required = self.named_arguments(call, [it for it in operation.parameters if it.is_required])
        optional = self.named_arguments(call, [it for it in operation.parameters if not it.is_required])
        return f"{pascal(operation.tag)}Api.new.{operation.id}({', '.join([*required.values(), self.hash(optional)])})"

    def hash(self, literals):
        return "{" + ", ".join(f"{name}: {literal}" for name, literal in literals.items()) + "}"

    def write_model(self, type_, value):
        return f"{type_.name}.new({self.hash(self.fields(type_, value))})"

    def write_list(self, type_, value):
        return f"[{self.items(type_, value)}]"

    def write_time(self, _, value):
        return f"Time.iso8601({quote(value)})"


class Php(Style):
    template = r"""<?php
require "autoload.php";
use Tertulia\Client\{Api, Configuration, Model};

$config = (new Configuration())->setHost($argv[1])->setAccessToken("TOKEN");
CALLS
"""

    def call(self, call):
        arguments = ", ".join(f"{name}: {literal}" for name, literal in self.named_arguments(call).items())
        return f"(new Api\\{pascal(call.operation.tag)}Api(null, $config))->{camel(call.operation.id)}({arguments});"

    def write_model(self, type_, value):
        # Unlike the constructor, the setters validate their values.
        setters = "".join(f"->set{pascal(name)}({literal})" for name, literal in self.fields(type_, value).items())
        return f"(new Model\\{type_.name}()){setters}"

    def write_list(self, type_, value):
        return f"[{self.items(type_, value)}]"

    def write_map(self, _, value):
        return "[" + ", ".join(f"{quote(key)} => {quote(item)}" for key, item in value.items()) + "]"

    write_free_object = write_map

    def write_time(self, _, value):
        return f"new DateTime({quote(value)})"
