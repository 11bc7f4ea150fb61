"""The programs for the two Python generators."""

from .style import Style, pascal, snake


def keywords(literals):
    return ", ".join(f"{name}={literal}" for name, literal in literals.items())


class Python(Style):
    # The attributes that differ from their field's name.
    renamed: dict

    def write_model(self, type_, value):
        fields = {self.renamed.get(name, name): literal for name, literal in self.fields(type_, value).items()}
        return f"{type_.name}({keywords(fields)})"

    def write_list(self, type_, value):
        return f"[{self.items(type_, value)}]"

    def write_enum(self, type_, value):
        return f"{type_.name}({value!r})"

    def write_time(self, _, value):
        return f"datetime.fromisoformat({value!r})"

    def write_boolean(self, _, value):
        return repr(value)

    write_free_object = write_boolean


class Pydantic(Python):
    """openapi-generator's `python`."""

    renamed = {"from": "var_from"}
    template = """
import sys
from datetime import datetime
from tertulia_client import *

client = ApiClient(Configuration(host=sys.argv[1], access_token="TOKEN"))
CALLS
"""

    def call(self, call):
        return f"{pascal(call.operation.tag)}Api(client).{call.operation.id}({keywords(self.named_arguments(call))})"


class PydanticFromDict(Pydantic):
    """The same client, with the `from_dict` that its documentation uses. That sets every field, if only to None."""

    def write_model(self, type_, value):
        return f"{type_.name}.from_dict({value!r})"


class PythonClient(Python):
    """openapi-python-client."""

    renamed = {"bytes": "bytes_", "from": "from_", "filter": "filter_", "set": "set_"}
    template = """
import sys
from datetime import datetime
from importlib import import_module
from tertulia_client import AuthenticatedClient
from tertulia_client.models import *

client = AuthenticatedClient(base_url=sys.argv[1], token="TOKEN", raise_on_unexpected_status=True)
CALLS
"""

    def call(self, call):
        given = (it for it in call.operation.parameters if it.name in call.arguments)
        arguments = {snake(it.name): self.literal(it.type, call.arguments[it.name]) for it in given}
        module = f"tertulia_client.api.{snake(call.operation.tag)}.{call.operation.id}"
        return f"import_module({module!r}).sync_detailed(client=client, {keywords(arguments)})"

    def write_map(self, type_, value):
        # Every map has a class of its own. They differ only in their names.
        return f"{type_.name or 'SendRawMessageBody'}.from_dict({value!r})"

    write_free_object = write_map
