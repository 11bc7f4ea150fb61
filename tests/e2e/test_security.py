"""Security checks that need no load: the first administrator, cookies, ambiguous headers and quotas."""

import os

from harness import PASSWORD, basic_auth
from harness.load import add_victim_and_attacker


def test_first_administrator_needs_local_access_or_the_setup_token(node):
    """Proxied clients and web pages cannot register the first user without the setup token from the data directory."""
    user, file = {"username": "eve", "password": PASSWORD}, node.data_dir / "setup-token"
    form = ("content-type", "application/x-www-form-urlencoded")
    for field in (("x-forwarded-for", "203.0.113.9"), ("forwarded", "for=203.0.113.9"), ("host", "evil.test"),
                  ("origin", "http://evil.test"), ("sec-fetch-site", "same-site"),
                  ("cf-connecting-ip", "203.0.113.9"), ("host", "evil.test@localhost")):
        node.client().expect(403, "POST", "/v1/users", user, headers=[field])
        node.client().expect(403, "POST", "/registerUser", f"username=eve&password={PASSWORD}", headers=[field, form])
    proxied = [("x-forwarded-for", "203.0.113.9")]
    node.client().expect(401, "GET", "/metrics", headers=proxied)
    assert os.stat(file).st_mode & 0o077 == 0, "other users can read the setup token"
    token = file.read_text()
    assert token not in node.log(), "the setup token was logged"
    assert node.client().expect(201, "POST", "/v1/users", user | {"setup_token": token}, headers=proxied)["roles"] == ["admin"]
    node.client().expect(403, "POST", "/v1/users", user | {"username": "second", "setup_token": token}, headers=proxied)
    basic = ("authorization", basic_auth("eve", PASSWORD))
    node.client().expect(200, "GET", "/metrics", headers=[basic, *proxied])


def test_cookies_and_headers(node):
    """The cookie works only for same-origin requests, and headers that a proxy could parse differently are rejected."""
    add_victim_and_attacker(node)
    login = node.client().request("POST", "/loginUser", {"username": "victim", "password": PASSWORD})
    assert login.status == 200
    cookie = ("cookie", login.headers["set-cookie"].split(";")[0])
    assert cookie[1].startswith("__Host-") and login.headers["x-content-type-options"] == "nosniff"
    for site, status in (("same-site", 403), ("cross-site", 403), ("same-origin", 200)):
        node.client().expect(status, "GET", "/consumeMessage?nameQueue=victim", headers=[cookie, ("sec-fetch-site", site)])
    for host, is_strict in (("localhost", False), ("broker.example.com", True)):
        response = node.client().request("GET", "/livez", headers=[("host", host)])
        assert response.status == 200
        assert ("strict-transport-security" in response.headers) == is_strict, host
    for fields in (b"", b"host: a\r\nhost: b\r\n", b"host: a\r\ncontent-length: 1\r\ncontent-length: 2\r\n",
                   b"host: a\r\nx: a\r\n b\r\n", b"host: a\r\nx: a\0b\r\n", b"host: a\r\nx: a\rb\r\n"):
        with node.connect() as stream:
            stream.sendall(b"GET /livez HTTP/1.1\r\n" + fields + b"\r\n")
            assert stream.recv(4096).startswith(b"HTTP/1.1 400"), fields


def test_quotas(node):
    """An error names the quota that was exceeded, and only administrators see the quota usage metrics."""
    add_victim_and_attacker(node)
    node.client("victim").expect(200, "PATCH", "/v1/users/mallory", {"quotas": {"messages": 1}})
    send = ("POST", "/v1/queues/mallory/messages", {"messages": [{"body": "a"}]})
    node.client("mallory").expect(201, *send)
    assert node.client("mallory").expect(429, *send)["errors"][0]["field"] == "quotas.messages"
    assert node.client("victim").expect(200, "GET", "/v1/users/mallory")["usage"]["messages"] == 1
    for user, is_visible in (("victim", True), ("mallory", False), (None, False)):
        series = 'tertulia_user_usage{user="mallory",quota="messages"} 1\n'
        assert (series in node.client(user).expect(200, "GET", "/metrics")) == is_visible, user
    node.client("victim").expect(200, "PATCH", "/v1/users/mallory", {"quotas": {"queues": 1}})
    assert "cuota queues" in node.client("mallory").expect(429, "POST", "/createQueue", {"nameQueue": "more"})["message"]
    node.client("victim").expect(200, "PATCH", "/v1/users/mallory", {"quotas": {"requests_per_second": 1}})
    responses = (node.client("mallory").request("GET", "/v1/users/me") for _ in range(100))
    error = next(response.json for response in responses if response.status == 429)
    assert error["errors"][0]["field"] == "quotas.requests_per_second"
