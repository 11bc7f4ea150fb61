"""What all programs have in common."""

import json
import re

from ..calls import TOKEN


def snake(name):
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|-", "_", name).lower()


def pascal(name):
    return "".join(word.capitalize() for word in snake(name).split("_"))


def camel(name):
    return name[0].lower() + pascal(name)[1:]


def quote(value):
    """Returns a JSON literal. For strings, numbers and booleans, it is valid in most languages."""
    return json.dumps(value, ensure_ascii=False)


class Style:
    """Writes calls for one generated client. A subclass has a method for each kind of type that is not plain JSON there."""

    # The program, with the placeholders CALLS and TOKEN.
    template: str

    def program(self, calls):
        return self.template.replace("TOKEN", TOKEN).replace("CALLS", "\n".join(map(self.call, calls)))

    def call(self, call):
        raise NotImplementedError

    def literal(self, type_, value):
        write = getattr(self, f"write_{type_.kind}", None)
        return write(type_, value) if write else quote(value)

    def fields(self, model, value):
        """Returns the literals of the fields that are set, by name."""
        return {name: self.literal(model.fields[name], item) for name, item in value.items()}

    def items(self, list_, value):
        return ", ".join(self.literal(list_.item, item) for item in value)

    def argument(self, parameter, value):
        return self.literal(parameter.type, value)

    def named_arguments(self, call, parameters=None):
        """Returns the literals of the arguments that are set, by the name that openapi-generator gives them."""
        parameters = call.operation.parameters if parameters is None else parameters
        given = (it for it in parameters if it.name in call.arguments)
        return {parameter_name(it): self.argument(it, call.arguments[it.name]) for it in given}

    def positional_arguments(self, call, parameters, unset):
        return [self.argument(it, call.arguments[it.name]) if it.name in call.arguments else unset for it in parameters]


def parameter_name(parameter):
    if parameter.location == "body":
        return snake(parameter.type.name or "request_body")
    return snake(parameter.name)


def required_first(operation):
    """Returns the parameters in the order of openapi-generator's methods."""
    return sorted(operation.parameters, key=lambda it: not it.is_required)
