"""Addresses and URLs: unambiguous input is accepted, and anything else is rejected with an explanation."""

import errno
import socket
import ssl
from types import SimpleNamespace

import pytest

from outlast.coordinator.config import valid_url
from outlast.coordinator.reading.addresses import (
    Misspelt,
    base_url,
    host_of,
    is_loopback,
    joined,
    node_url,
    port_of,
    speaks_no_tls,
    split_address,
    why_unanswered,
)


@pytest.mark.parametrize(
    ("typed", "host", "port"),
    [
        ("127.0.0.1:1", "127.0.0.1", 1),
        ("[::1]:65535", "::1", 65535),
        ("LOCALHOST:7001", "localhost", 7001),
        ("::1:7001", "::1", 7001),
        ("0:0:0:0:0:0:0:1:7001", "::1", 7001),
        (" node_1.example.com.:80\n", "node_1.example.com.", 80),
        ("fe80::1%eth0:80", "fe80::1%eth0", 80),
        ("m\u00fcnchen:80", "m\u00fcnchen", 80),
        ("127.1:80", "127.1", 80),
    ],
)
def test_valid_addresses(typed, host, port):
    assert split_address(typed) == (host, port)
    assert split_address(joined(host, port)) == (host, port)


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("http://127.0.0.1:7001", "write 127.0.0.1:7001 without a scheme"),
        ("https://n1/", "write n1 without a scheme"),
        ("127.0.0.1:7001/", "write 127.0.0.1:7001 without"),
        *(
            (lacking, "the port is missing")
            for lacking in ("", "host", "host:", "::1", "[::1]", "2001:db8::7001", "7001")
        ),
        *((lacking, "the host is missing") for lacking in (":", ":7001", "[]:7001")),
        *((f"host:{port}", "not a port: ports range from 1 to 65535") for port in ("0", "65536", "7" * 5000)),
        *((f"host:{port}", "not a port: write a number") for port in ("-1", "x", "\u00b9", "7001x")),
        *(
            (f"{host}:1", "neither a host name nor an address")
            for host in ("a,b", "a b", "*", "a..b", "10.0.0.256", "a:b")
        ),
    ],
)
def test_invalid_addresses_are_explained(typed, says):
    with pytest.raises(Misspelt, match=says):
        split_address(typed)


@pytest.mark.parametrize(
    ("typed", "url"),
    [
        ("http://127.0.0.1:7201", "http://127.0.0.1:7201"),
        (" HTTPS://Stock.example.com/pay//\n", "https://stock.example.com/pay"),
        ("http://stock/\u00e9/100%25", "http://stock/%C3%A9/100%25"),
        ("http://[::1]:7201/v1", "http://[::1]:7201/v1"),
        ("http://stock_1", "http://stock_1"),
    ],
)
def test_valid_urls(typed, url):
    assert base_url(typed) == url
    assert valid_url(url), "it can be stored"


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("127.0.0.1:7201", "write http://127.0.0.1:7201, or https://127.0.0.1:7201"),
        ("stock", "write http://stock, or https://stock"),
        ("http:/stock", "write http://stock, or"),
        *(
            (nothing, "must begin with http:// or https://, and a host")
            for nothing in ("", "http://", "https:", "ftp:/a")
        ),
        ("ftp://a", "begins with ftp://"),
        ("http://a b", "contains whitespace"),
        ("http://a/\r\nX: y", "invisible character"),
        ("http://a,b:25010", "one host, not a comma-separated list"),
        ("http://a*b:25010", "'a\\*b' is neither a host name"),
        ("http://127.0.0.1\\foo:25010", "a backslash: write / instead"),
        ("http://127.0.0.1:", "the port is missing"),
        ("http://127.0.0.1:70000", "70000 is not a port: ports range"),
        ("http://127.0.0.1:port", "port is not a port: write a number"),
        ("http://ann:secret@stock", "it contains a user name"),
        ("http://stock/?a=b", "a query"),
        ("http://stock?", "a query"),
        ("http://stock#a", "a fragment"),
        ("http://::1:7001", r"needs brackets, as in http://\[::1\]:7001"),
        ("http://[::1", "neither a host name"),
        ("http://[::1]7001", "neither a host name"),
        ("http:///stock", "the host is missing"),
        ("http://st\u00f6ck", "in its ASCII form"),
        ("http://stock/" + "a" * 1000, "more than 1000 characters"),
    ],
)
def test_each_invalid_url_gets_a_specific_message(typed, says):
    with pytest.raises(Misspelt, match=says):
        base_url(typed)


@pytest.mark.parametrize(
    ("typed", "url"),
    [
        ("http://n1:7001/v1", "http://n1:7001"),
        ("http://n1:7001/v1/", "http://n1:7001"),
        ("http://v1", "http://v1"),
        ("https://proxy/outlast", "https://proxy/outlast"),
        ("https://proxy/outlast/v1", "https://proxy/outlast/v1"),
    ],
)
def test_a_node_url_may_end_in_v1(typed, url):
    assert node_url(typed) == url


def test_hosts_and_ports_are_parsed_separately():
    assert (host_of("[::1]"), host_of("LocalHost"), port_of(" 7001 ")) == ("::1", "localhost", 7001)
    with pytest.raises(Misspelt, match=r"write the host alone, '127\.0\.0\.1'"):
        host_of("127.0.0.1:7201")
    with pytest.raises(Misspelt, match="write 7001 alone"):
        port_of("127.0.0.1:7001")


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST", "127.0.0.1", "127.9.9.9", "::1", "[::1]"])
def test_loopback_hosts_are_recognized(host):
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.1", "example.org", "localhost.example.org", ""])
def test_other_hosts_are_not_loopback(host):
    assert not is_loopback(host)


def test_errors_of_connections_are_short():
    refused = OSError(errno.ECONNREFUSED, "Connect call failed ('127.0.0.1', 7001)")
    assert why_unanswered(refused) == "connection refused"
    assert why_unanswered(SimpleNamespace(os_error=refused)) == "connection refused"
    unknown = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    assert "Name or service not known" in why_unanswered(unknown)
    expired = ssl.SSLError(1, "certificate has expired")
    expired.reason = "CERTIFICATE_VERIFY_FAILED"
    assert "expired" in why_unanswered(expired)
    assert why_unanswered(TimeoutError()) == "TimeoutError"


def test_certificate_errors_and_resets_are_not_reported_as_missing_tls():
    refused = ssl.SSLError(1, "certificate verify failed")
    refused.reason = "CERTIFICATE_VERIFY_FAILED"
    assert not speaks_no_tls(refused)
    assert not speaks_no_tls(OSError("reset"))


@pytest.mark.parametrize(("host", "stored"), [("127.0.0.1", "127.0.0.1"), ("localhost", "localhost"), ("::1", "[::1]")])
def test_only_an_ipv6_address_keeps_its_brackets(host, stored):
    assert base_url(f"http://[{host}]:7201") == f"http://{stored}:7201"
