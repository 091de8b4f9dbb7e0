"""Piped text reaches the model the same, however it was saved."""

import io
import os
import socket
import sys
from contextlib import ExitStack

import pytest

from coeld.agent.api.answering import BODY_BYTES_MAX
from coeld.errors import BadRequest
from coeld.ui.cli import main
from coeld.ui.prompt import LineReader
from coeld.ui.question import INPUT_BYTES_MAX, read_question

TEXT = "Rita pays 41 € for the lunch.\nGrüße\n"


@pytest.fixture
def pipe(tmp_path, monkeypatch):
    def redirect(data):
        (tmp_path / "input").write_bytes(data)
        monkeypatch.setattr(
            "sys.stdin", stack.enter_context((tmp_path / "input").open(newline="\n"))
        )

    with ExitStack() as stack:
        yield redirect


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
)
def test_encodings_and_line_endings_give_the_same_text(pipe, encoding, end):
    saved = TEXT.replace("\n", end)
    for raw, expected in (False, TEXT), (True, saved):
        pipe(saved.encode(encoding))
        assert read_question([], raw) == expected


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_chat_reads_utf8_with_any_line_ending(pipe, encoding, end):
    pipe(TEXT.replace("\n", end).encode(encoding))
    reader = LineReader()
    assert [reader.read(), reader.read()] == TEXT.splitlines()


@pytest.mark.parametrize(
    "data",
    [b"%PDF-1.4\n%\xe2\xe3\xcf\xd3\n", b"\xff\xd8\xff\xe0\x00\x10JFIF", TEXT.encode("cp1252")],
)
def test_what_is_not_unicode_is_refused(pipe, data):
    pipe(data)
    with pytest.raises(BadRequest, match=r"standard input cannot be read: line \d is not UTF-8"):
        read_question(["Summarize"])


def test_empty_input_gets_a_warning(pipe, capsys):
    pipe(b"")
    assert read_question(["Summarize"]) == "Summarize"
    assert "standard input is empty" in capsys.readouterr().err


def test_a_stray_nul_does_not_make_a_text_binary(pipe):
    pipe(f"{TEXT}\0".encode())
    assert read_question([]).startswith(TEXT)


def test_a_socket_is_read_like_a_pipe_unless_it_stays_empty(monkeypatch, capsys):
    ours, theirs = socket.socketpair()
    with ours, theirs, theirs.makefile() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert read_question(["Who?"]) == "Who?"
        assert "nothing came on standard input" in capsys.readouterr().err
        ours.sendall(TEXT.encode())
        ours.shutdown(socket.SHUT_WR)
        assert read_question(["Who?"]) == f"Who?\n\n{TEXT}"


def test_input_beyond_the_limit_of_a_request_is_refused_without_reading_it_all(pipe):
    pipe(b"a" * INPUT_BYTES_MAX)
    assert len(read_question([])) == INPUT_BYTES_MAX == BODY_BYTES_MAX
    for read in lambda: read_question([]), lambda: LineReader().read():
        pipe(b"a" * 2 * INPUT_BYTES_MAX)
        with pytest.raises(BadRequest, match="larger than 8 MiB"):
            read()
        assert os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR) < 1.1 * INPUT_BYTES_MAX


def test_images_that_no_request_can_hold_together_are_refused(tmp_path, capsys):
    with (image := tmp_path / "photo.png").open("wb") as file:
        file.truncate(20 << 20)
    assert main(["ask", "What?", "--image", str(image), "--image", str(image)]) == 1
    assert "images are larger than 36 MiB" in capsys.readouterr().err


def test_a_wait_for_the_rest_of_the_input_is_announced(monkeypatch):
    ours, theirs = socket.socketpair()

    class Stderr(io.StringIO):
        def write(self, text):
            ours.close()  # the input ends only once the user has been told
            return super().write(text)

    with ours, theirs, theirs.makefile() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        monkeypatch.setattr("sys.stderr", stderr := Stderr())
        monkeypatch.setattr("coeld.ui.question.NOTICE_S", 0.01)
        ours.sendall(b"door")
        assert read_question(["Locked?"]) == "Locked?\n\ndoor"
    assert stderr.getvalue().count("reading standard input to its end") == 1
