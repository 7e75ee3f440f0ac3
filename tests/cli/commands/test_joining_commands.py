"""`torchtitan ticket`, and what `torchtitan join` refuses before it connects."""

import socket

import pytest
from config_jobs import GOOD, job

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.cli.commands import joining
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.serving.joining.ticket import TICKET_ENV, JoinKey, Ticket


@pytest.fixture(autouse=True)
def alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(TICKET_ENV, raising=False)
    monkeypatch.setattr(joining, "JobClient", lambda *_: pytest.fail("it connects"))


@pytest.fixture
def run_with(tmp_path):
    def run_with(address):
        run = RunFolder(tmp_path / "run")
        words = f"--job.dump_folder={run.path}", f"--rollout.join_address={address}"
        job(tmp_path, GOOD, *words).write()
        return run

    return run_with


def ticket(capsys, *options):
    assert cli.main(["ticket", "run", *options]) == ExitCode.DONE
    (line,) = capsys.readouterr().out.splitlines()
    return Ticket.parse(line)


def refusal(capsys, *words):
    assert cli.main(list(words)) == ExitCode.CONFIG
    said = capsys.readouterr()
    (line,) = said.err.splitlines()
    assert not said.out
    return line


@pytest.mark.parametrize(
    ("listens", "options", "address"),
    [
        ("10.0.0.5:7700", [], "10.0.0.5:7700"),
        ("0.0.0.0:7700", [], "head:7700"),
        ("0.0.0.0:7700", ["--address=outside.example"], "outside.example:7700"),
        ("10.0.0.5:7700", ["--address=outside.example:443"], "outside.example:443"),
        ("[::]:7700", [], "head:7700"),
        ("[2001:db8::5]:7700", [], "[2001:db8::5]:7700"),
        ("[::]:7700", ["--address=[2001:db8::5]"], "[2001:db8::5]:7700"),
    ],
)
def test_the_address_of_a_ticket(run_with, capsys, monkeypatch, listens, options, address):
    monkeypatch.setattr(socket, "gethostname", lambda: "head")
    run = run_with(listens)
    assert ticket(capsys, *options) == JoinKey.at(run.join_key).ticket(address)


@pytest.mark.parametrize(
    "address", ["host:", ":7700", "host:65536", "::1", "[1::2::3]", "[host]:1", "https://host:1"]
)
def test_a_bad_address_revokes_nothing(run_with, capsys, address):
    run_with("127.0.0.1:7700")
    before = ticket(capsys)
    said = refusal(capsys, "ticket", "run", "--revoke", f"--address={address}")
    assert f"--address {address}: write HOST or HOST:PORT" in said
    assert ticket(capsys) == before


def test_a_ticket_stays_the_same_until_it_is_revoked(run_with, capsys):
    run_with("127.0.0.1:7700")
    old = ticket(capsys)
    assert ticket(capsys) == old
    new = ticket(capsys, "--revoke")
    assert new.secret != old.secret and new.certificate != old.certificate
    assert ticket(capsys) == new


def test_a_job_that_takes_no_workers_has_no_ticket(run_with, capsys):
    assert "config.resolved.json" in refusal(capsys, "ticket", ".")
    run = run_with("")
    assert "takes no workers: run it with rollout.join_address" in refusal(capsys, "ticket", "run")
    assert not run.join_key.exists()


@pytest.mark.parametrize("kept_bytes", [0, 100])
def test_a_damaged_key_is_replaced_only_on_request(run_with, capsys, kept_bytes):
    path = run_with("127.0.0.1:7700").join_key
    path.write_bytes(damaged := JoinKey.at(path).pem[:kept_bytes])
    assert f"{path} is damaged: replace it with --revoke" in refusal(capsys, "ticket", "run")
    assert path.read_bytes() == damaged
    assert ticket(capsys, "--revoke") == ticket(capsys)


def test_join_needs_a_whole_ticket_and_does_not_repeat_it(tmp_path, capsys, monkeypatch):
    said = refusal(capsys, "join")
    assert "no ticket was given" in said and TICKET_ENV in said
    whole = JoinKey.at(tmp_path / "key").ticket("127.0.0.1:7700")
    as_argument = refusal(capsys, "join", whole.text[:-1])
    monkeypatch.setenv(TICKET_ENV, whole.text[:-1])
    assert refusal(capsys, "join") == as_argument
    assert "not a whole ticket" in as_argument and whole.secret[:20] not in as_argument


def test_join_refuses_keys_and_a_missing_interpreter(tmp_path, capsys):
    text = JoinKey.at(tmp_path / "key").ticket("127.0.0.1:7700").text
    assert "gets the configuration from the job" in refusal(capsys, "join", text, "--rl.seed=1")
    assert "./none is not a program" in refusal(capsys, "join", text, "--engine-python=./none")


def test_a_ticket_in_the_environment_is_a_known_secret(tmp_path, monkeypatch):
    text = JoinKey.at(tmp_path / "key").ticket("127.0.0.1:7700").text
    monkeypatch.setenv(TICKET_ENV, text)
    assert Redactor()(f"join {text} failed") == "join (hidden) failed"
