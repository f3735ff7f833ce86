"""DSNs of PostgreSQL, as libpq's manual and hosting services write them."""

from urllib.parse import parse_qs, urlsplit

import pytest

from outlast.participants.postgres.dsn import address_of
from outlast.participants.prepared import Misconfigured
from outlast.participants.prepared.dsn import Host


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch):
    for name in ("PGHOST", "PGPORT"):
        monkeypatch.delenv(name, raising=False)


def driven(dsn):
    """What the driver is told."""
    return {name: values[0] for name, values in parse_qs(urlsplit(address_of(dsn).driver).query).items()}


@pytest.mark.parametrize(
    ("dsn", "hosts", "driver"),
    [
        ("postgresql://", [Host()], {}),
        ("postgres://db", [Host("db")], {}),
        ("postgresql://shop@db:6000/stock", [Host("db", 6000)], {"user": "shop", "dbname": "stock"}),
        ("postgresql://db1:1,db2:2,[::1]:3", [Host("db1", 1), Host("db2", 2), Host("::1", 3)], {}),
        ("postgresql://%2Frun%2Fpg/x", [Host("/run/pg")], {"dbname": "x"}),
        ("postgresql:///x?host=/run/pg&port=6000", [Host("/run/pg", 6000)], {"dbname": "x"}),
        ("postgresql://localhost/x?host=/run/pg", [Host("/run/pg")], {"dbname": "x"}),
        ("postgresql://?host=db1,::1&port=6000", [Host("db1", 6000), Host("::1", 6000)], {}),
        ("postgresql://?host=db1,db2&port=1,2&database=x", [Host("db1", 1), Host("db2", 2)], {"dbname": "x"}),
        ("postgresql://?hostaddr=10.0.0.1", [Host("10.0.0.1")], {}),
        ("postgresql://a:p?q#r:s+t%40%2F@db/x", [Host("db")], {"user": "a", "password": "p?q#r:s+t@/", "dbname": "x"}),
        ("host=db user = shop password='it\\'s a \\\\ secret' port=6", [Host("db", 6)], {"user": "shop"}),
        ("dbname=x sslmode=require", [Host()], {"dbname": "x", "sslmode": "require"}),
        ("postgresql://db?ssl=true", [Host("db")], {"sslmode": "require"}),
        ("postgresql+asyncpg://a:b@db/x?ssl=verify-full&pool_size=5", [Host("db")], {"sslmode": "verify-full"}),
        ("postgis+psycopg://a:p@ss@db/x?charset=utf8&serverVersion=16", [Host("db")], {"password": "p@ss"}),
        ("postgresql+psycopg:///x?host=db1:1&host=db2:2", [Host("db1", 1), Host("db2", 2)], {"dbname": "x"}),
        ("postgresql://db?sslmode=verify-full&sslrootcert=system", [Host("db")], {"sslmode": "verify-full"}),
    ],
)
def test_a_dsn_is_parsed_as_libpq_parses_it(dsn, hosts, driver):
    assert list(address_of(dsn).hosts) == hosts
    assert driver.items() <= driven(dsn).items()
    assert address_of(dsn).settings == {}


def test_a_quoted_password_is_preserved():
    assert driven(r"password='it\'s a \\ secret'") == {"password": r"it's a \ secret"}


def test_libpq_s_own_parameters_do_not_reach_the_server():
    more = "connect_timeout=3&keepalives=1&keepalives_idle=30&tcp_user_timeout=9&gssencmode=disable&sslsni=1"
    more += (
        "&client_encoding=auto&target_session_attrs=any&load_balance_hosts=random&sslcompression=0&replication=false"
    )
    address = address_of(f"postgresql://db?{more}&options=-c%20geqo%3Doff&search_path=shop")
    assert address.settings == {"options": "-c geqo=off", "search_path": "shop"}
    assert address.connect_within_s == 3
    assert address_of("postgresql://db?connect_timeout=0").connect_within_s is None


@pytest.mark.parametrize(
    ("more", "mode"), [("", "require"), ("&sslmode=prefer", "require"), ("&sslmode=verify-full", "verify-full")]
)
def test_required_channel_binding_enforces_encryption(more, mode):
    dsn = "postgresql://db?channel_binding=require" + more
    assert address_of(dsn).unbound
    assert driven(dsn) == {"sslmode": mode}
    assert not address_of("postgresql://db?channel_binding=prefer").unbound


@pytest.mark.parametrize(
    ("dsn", "why"),
    [
        ("", "should look like"),
        ("mysql://a:secret@db/x", "is for MariaDB or MySQL"),
        ("oracle://a:secret@db/x", "should look like"),
        ("db.example.com", "should look like"),
        ("postgresql://a:12/secret@db/x", "%2F"),
        ("postgresql://a:secret@db:port/x", "should look like"),
        ("postgresql://a:secret@db1,db2?port=1,2,3", "should look like"),
        ("postgresql://a:secret@db?connect_timeout=soon", "should look like"),
        ("postgresql://a:secret@db?sslmode", "should look like"),
        ("postgresql://a:%ff@db", "should look like"),
        ("host=db password='secret", "should look like"),
        ("postgresql://a:secret@db:99999", "should look like"),
        ("postgresql://a:secret@db?gssencmode=require", "gssencmode"),
        ("postgresql://a:secret@db?require_auth=scram-sha-256", "require_auth"),
        ("postgresql://a:secret@db?sslrootcert=/nowhere/ca.crt", "/nowhere/ca.crt"),
    ],
)
def test_an_invalid_dsn_is_reported_without_its_password(dsn, why):
    with pytest.raises(Misconfigured, match=why) as caught:
        address_of(dsn)
    assert "secret" not in str(caught.value)


def test_missing_parameters_come_from_the_environment(monkeypatch):
    monkeypatch.setenv("PGHOST", "db1,db2")
    monkeypatch.setenv("PGPORT", "6000")
    assert address_of("dbname=x").hosts == (Host("db1", 6000), Host("db2", 6000))
    assert address_of("host=db3").hosts == (Host("db3", 6000),)
    assert address_of("service=shop").hosts == (Host(),)
