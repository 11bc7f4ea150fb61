"""Writes calls as the source code that a user of a generated client would write.

A program takes the server's URL as its argument, makes the calls in order, and stops at the first exception.
"""

from .compiled import CSharp, Go, Java, Rust
from .python import Pydantic, PydanticFromDict, PythonClient
from .scripting import Php, Ruby
from .typescript import Axios, Fetch, HeyApi, OpenApiFetch, Orval

STYLES = {
    "python": PythonClient,
    "pydantic": Pydantic,
    "pydantic_from_dict": PydanticFromDict,
    "typescript": OpenApiFetch,
    "fetch": Fetch,
    "axios": Axios,
    "hey_api": HeyApi,
    "orval": Orval,
    "go": Go,
    "java": Java,
    "rust": Rust,
    "ruby": Ruby,
    "php": Php,
    "csharp": CSharp,
}
