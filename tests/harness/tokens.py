"""An OIDC token that a node can verify without an identity provider. Requires `openssl`."""

import base64
import json
import subprocess
import time

ISSUER = "https://id.example.com"


def _encode(value):
    return (
        base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).decode().rstrip("=")
    )


class TokenIssuer:
    """Signs tokens for the nodes in `sandbox` that have `settings`. They read its public key from jwks.json."""

    settings = {
        "AUTH__OIDC__ISSUER": ISSUER,
        "AUTH__OIDC__AUDIENCE": "tertulia",
        "AUTH__OIDC__JWKS_FILE": "jwks.json",
        "AUTH__OIDC__MAPPINGS": '[{ group = "staff", role = "user" }]',
    }

    def __init__(self, sandbox):
        self._directory = sandbox.directory
        self._openssl("genpkey", "-algorithm", "RSA", "-out", "issuer.key")
        modulus = self._openssl("rsa", "-in", "issuer.key", "-noout", "-modulus").decode().partition("=")[2]
        key = {"kty": "RSA", "n": _encode(bytes.fromhex(modulus)), "e": "AQAB"}
        (self._directory / "jwks.json").write_text(json.dumps({"keys": [key]}))

    def _openssl(self, *args, data=None):
        return subprocess.run(
            ["openssl", *args], input=data, cwd=self._directory, check=True, capture_output=True
        ).stdout

    def sign(self, subject, username):
        """Returns a token that is valid for a day."""
        claims = {
            "iss": ISSUER,
            "aud": "tertulia",
            "sub": subject,
            "preferred_username": username,
            "groups": ["staff"],
            "exp": int(time.time()) + 86_400,
        }
        message = f"{_encode({'alg': 'RS256'})}.{_encode(claims)}"
        return f"{message}.{_encode(self._openssl('dgst', '-sha256', '-sign', 'issuer.key', data=message.encode()))}"
