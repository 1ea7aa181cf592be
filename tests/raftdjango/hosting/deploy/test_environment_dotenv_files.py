import pytest
from hypothesis import given

from raftdjango.hosting.deploy import environment
from raftdjango.hosting.deploy.environment import format_env_file, read_saved
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.variable_values import VALUES


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("export A=1", "1"),
        ("A=1 # one", "1"),
        ("A=1#2", "1#2"),
        ("A= # empty", ""),
        ("A = two words ", "two words"),
        ('A="1 # 2" # three', "1 # 2"),
        ('A={"b": "$c"}', '{"b": "$c"}'),
        ("\ufeffexport A='1\r\n2'\r\n", "1\n2"),
    ],
)
def test_reads_the_same_value_as_python_dotenv(tmp_path, text, value):
    path = tmp_path / ".env"
    path.write_bytes(text.encode())
    assert read_saved(str(path), ()) == {"A": value}


@pytest.mark.parametrize(
    ("ambiguous", "as_advised", "value"),
    [
        ("${B}/hunter2", r'"\${B}/hunter2"', "${B}/hunter2"),
        ('"${B:-hunter2}"', r'"\${B:-hunter2}"', "${B:-hunter2}"),
        (r'"hunter2\n"', '"hunter2\n"', "hunter2\n"),
        (r"'hunter2\\n'", r'"hunter2\\n"', r"hunter2\n"),
    ],
)
def test_ambiguous_value_is_rejected_and_the_advice_works(ambiguous, as_advised, value):
    with pytest.raises(OperationAborted, match=r"^A in \.env") as error:
        environment.parse_dotenv(f"A={ambiguous}", ".env")
    assert "hunter2" not in str(error.value)
    assert environment.parse_dotenv(f"A={as_advised}", ".env") == {"A": value}


@pytest.mark.parametrize("line", ["A", 'A= "1', "A='1' 2", "A-B=1", "A=\0"])
def test_malformed_line_is_rejected(line):
    with pytest.raises(OperationAborted, match="Line 2"):
        environment.parse_dotenv(f"B=1\n{line}\n", ".env")


def test_copy_of_a_machines_file_may_be_edited(tmp_path):
    path = tmp_path / "saved.env"
    path.write_text(format_env_file({"A": "1"}) + 'export B=two words\nC="3" # mine\n')
    assert read_saved(str(path), ()) == {"A": "1", "B": "two words", "C": "3"}


def test_file_of_a_machine_is_read_as_systemd_reads_it(tmp_path):
    path = tmp_path / "saved.env"
    path.write_text(format_env_file({"A": "${B}"}) + "C=${B}\n")
    assert read_saved(str(path), ()) == {"A": "${B}", "C": "${B}"}


@given(VALUES)
def test_saved_secret_is_restored_exactly(value):
    assert environment.parse_dotenv(format_env_file({"A": value}), ".env") == {"A": value}


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"A=1\nB=\xe9\n", "Line 2 of .* is not valid UTF-8"), ("A=1".encode("utf-16"), "UTF-16")],
)
def test_file_in_another_encoding_is_rejected(tmp_path, content, reason):
    path = tmp_path / ".env"
    path.write_bytes(content)
    with pytest.raises(OperationAborted, match=reason):
        read_saved(str(path), ())
