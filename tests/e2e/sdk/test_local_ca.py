"""A `ca.pem` in the current directory vouches only for loopback hosts, in the CLI and the libraries."""

import itertools
import os

from harness import PASSWORD

from .driver import TIMEOUT_SECONDS

# No client takes this address for loopback, but connections to it stay on this machine.
REMOTE = "0.0.0.0"
PROGRAMS = {
    "local_ca.py": 'import tertulia\nwith tertulia.connect() as client:\n    client.send("q", "x")\n',
    "local_ca.mjs": 'import { connect } from "tertulia"; const client = await connect(); await client.send("q", "x"); await client.close();',
}


def test_discovered_ca_vouches_only_for_loopback(sandbox, installation):
    home, numbers = sandbox.directory, itertools.count()
    certificate, key = home / "tertulia-data/ca.pem", home / "tls.key"
    certificate.parent.mkdir()
    sandbox.check(
        "openssl",
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-subj",
            "/CN=broker",
            "-addext",
            f"subjectAltName=DNS:localhost,IP:127.0.0.1,IP:{REMOTE}",
            "-addext",
            "basicConstraints=CA:FALSE",
            "-keyout",
            key,
            "-out",
            certificate,
        ],
        TIMEOUT_SECONDS,
    )
    node = sandbox.node(HTTP__CERTIFICATE_FILE=certificate, HTTP__KEY_FILE=key)
    node.ca_file = certificate
    node.start().register("alice").expect(201, "PUT", "/v1/queues/q", {})
    binary = os.path.abspath(node.binary)
    login, clients = [binary, "login", "alice"], [[binary, "send", "q", "x"]]
    for name, source in PROGRAMS.items():
        (installation.directory / name).write_text(source)
        clients.append(installation.command(installation.directory / name))

    def is_trusted(command, host, **env):
        name = f"client-{next(numbers)}"
        env |= {
            "TERTULIA_PROFILE": str(home / "profile.json"),
            "TERTULIA_ENDPOINT": f"https://{host}:{node.port}",
            "TERTULIA_TOKEN": node.tokens["alice"],
            "TERTULIA_PASSWORD": PASSWORD,
        }
        code, _ = sandbox.run(name, command, TIMEOUT_SECONDS, env, cwd=home)
        assert code == 0 or "certificate" in sandbox.log(name), sandbox.log(name)
        return code == 0

    assert not is_trusted(
        [binary, "bench", "--seconds", "1", "--rate", "1", "--endpoint", f"https://{REMOTE}:{node.port}"], REMOTE
    )
    # In the second round, a login has copied the file into the profile.
    for command in [*clients, login] * 2:
        assert (is_trusted(command, REMOTE), is_trusted(command, "localhost")) == (False, True), command
    assert all(is_trusted(it, REMOTE, TERTULIA_CA=str(certificate)) for it in [*clients, login])
    assert all(is_trusted(it, REMOTE) for it in [login, *clients])
