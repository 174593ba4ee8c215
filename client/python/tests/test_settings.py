"""Arguments and variables. No test here connects."""

from importlib.resources import files

import pytest

from cairn_client import AsyncClient
from cairn_client._settings import resolve


def test_package_is_marked_as_typed():
    assert files("cairn_client").joinpath("py.typed").is_file()


def test_arguments_override_variables(monkeypatch):
    for variable, value in {"ENDPOINTS": "https://a:1, [::1]:2", "DEADLINE": "1m30s", "TOKEN_FILE": "/token"}.items():
        monkeypatch.setenv(f"CAIRN_{variable}", value)
    settings = resolve(None)
    assert (settings.addresses, settings.tls, settings.timeout) == (["a:1", "[::1]:2"], True, 90)
    assert str(settings.token_file) == "/token"
    settings = resolve(["b:3"], timeout=2, token="secret", allow_plaintext_token=True)
    assert (settings.addresses, settings.tls, settings.timeout, settings.token_file) == (["b:3"], False, 2, None)
    assert "secret" not in repr(settings)


def test_token_needs_tls_or_permission(monkeypatch):
    monkeypatch.setenv("CAIRN_TOKEN", "secret")
    with pytest.raises(ValueError, match="plain text"):
        resolve("a:1")
    monkeypatch.setenv("CAIRN_ALLOW_PLAINTEXT_TOKEN", "true")
    assert resolve("a:1").token == "secret"
    with pytest.raises(ValueError, match="plain text"):
        resolve("a:1", allow_plaintext_token=False)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"endpoints": "host"}, "HOST:PORT"),
        ({"endpoints": "host:70000"}, "HOST:PORT"),
        ({"endpoints": []}, "empty"),
        ({"timeout": 0}, "positive"),
        ({"timeout": "30s"}, "use a number"),
        ({"timeout": 1e300}, "at most a year"),
        ({"tls_ca": ""}, "tls_ca is empty"),
        ({"token": "a", "allow_plaintext_token": "false"}, "True or False"),
        ({"tls_cert": "a.crt"}, "both tls_cert and tls_key"),
        ({"endpoints": "https://a:1", "tls": False}, "contradicts"),
        ({"token": "a", "token_file": "b"}, "not both"),
        ({"tls": True, "token": "two words"}, "one token"),
        ({"ca": "a.crt"}, "unknown option ca"),
    ],
)
def test_bad_argument_is_named(arguments, expected):
    with pytest.raises((ValueError, TypeError), match=expected):
        AsyncClient(**arguments)


@pytest.mark.parametrize("variable", ["CAIRN_DEADLINE", "CAIRN_CONTEXT"])
def test_unusable_variable_is_named(monkeypatch, variable):
    monkeypatch.setenv(variable, "prod")
    with pytest.raises(ValueError, match=variable):
        AsyncClient()
