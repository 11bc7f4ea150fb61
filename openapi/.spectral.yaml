# Uses the built-in OpenAPI ruleset and disables none of its rules.
extends: ["spectral:oas"]
