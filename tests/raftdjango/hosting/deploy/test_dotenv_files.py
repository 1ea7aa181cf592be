import pytest
from hypothesis import given

from raftdjango.hosting.deploy import dotenv_files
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
    assert read_saved(str(path), (), pytest.fail) == {"A": value}


@pytest.mark.parametrize("value", ["${B}/hunter2", r'"hunter2\n"', r"'hunter2\\x'"])
def test_warns_if_python_dotenv_would_read_another_value(value):
    warnings = []
    assert dotenv_files.parse(f"A={value}", ".env", warnings.append) == {"A": value.strip("'\"")}
    assert warnings[0].startswith("A in .env")
    assert "hunter2" not in warnings[0]


@pytest.mark.parametrize("line", ["A", 'A= "1', "A='1' 2", "A-B=1", "A=\0"])
def test_malformed_line_is_rejected(line):
    with pytest.raises(OperationAborted, match="Line 2"):
        dotenv_files.parse(f"B=1\n{line}\n", ".env", pytest.fail)


def test_saved_file_causes_no_warning(tmp_path):
    path = tmp_path / "saved.env"
    path.write_text(format_env_file({"A": "${B}"}))
    assert read_saved(str(path), (), pytest.fail) == {"A": "${B}"}


@given(VALUES)
def test_saved_secret_is_restored_exactly(value):
    assert dotenv_files.parse(format_env_file({"A": value}), ".env", print) == {"A": value}


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"A=1\nB=\xe9\n", "Line 2 of .* is not valid UTF-8"), ("A=1".encode("utf-16"), "UTF-16")],
)
def test_file_in_another_encoding_is_rejected(tmp_path, content, reason):
    path = tmp_path / ".env"
    path.write_bytes(content)
    with pytest.raises(OperationAborted, match=reason):
        read_saved(str(path), (), pytest.fail)
