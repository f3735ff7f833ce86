"""A PostgreSQL script is split only between its statements, whatever its parameters contain."""

from hypothesis import given
from hypothesis import strategies as st
from psycopg.sql import Literal

from outlast.participants.django.postgres_statements import split

AWKWARD_TEXT = st.lists(st.sampled_from([*";'\"\\$()\n eé", "--", "/*", "*/", "$$", "begin atomic"])).map("".join)


@given(st.lists(st.lists(AWKWARD_TEXT, min_size=1), min_size=1))
def test_no_parameter_ends_or_joins_statements(rows):
    statements = [f"SELECT {', '.join(Literal(value).as_string() for value in row)}" for row in rows]
    assert split(";".join(statements) + "; -- the end") == statements


def test_a_script_with_an_unterminated_quote_or_comment_is_left_to_the_server():
    for opening in ("'", '"', "e'\\'", "/* /* */"):
        script = f"SELECT 1; SELECT {opening}; DELETE FROM orders"
        assert split(script) == [script]
