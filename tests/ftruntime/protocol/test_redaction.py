"""Secrets in a script's arguments are not stored, and edits of the arguments are still noticed."""

import re
import shlex

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftruntime.protocol.description import Program, compared, packed
from ftruntime.protocol.redaction import digested, masked, masked_words

SECRET = "Zq81xT0p"
RECOGNISED = [
    "--apikey {}",
    "--hf-token={}",
    "wandb.apiKey={}",
    "--data https://store.example/a.bin?X-Amz-Signature={}&X-Amz-Expires=60",
    "--db postgres://me:{}@db.example/runs",
]
UNRECOGNISED = [
    "-k {}",
    "{}",
    "{}==",
    "--x -{}",
    "-p{}",
    "--header 'Bearer {}'",
    "hook=https://chat.example/{}",
]


def program(command):
    return Program(arguments=digested(shlex.join(shlex.split(command))))


@pytest.mark.parametrize("command", RECOGNISED + UNRECOGNISED)
def test_no_value_is_stored(command):
    assert SECRET not in program(command.format(SECRET)).arguments


@pytest.mark.parametrize("command", RECOGNISED)
def test_a_recognised_secret_is_masked_in_reports_and_may_be_renewed(command):
    words = shlex.split(f"{command.format(SECRET)} --name 'a b'")
    shown = masked_words(words)
    assert SECRET not in str(shown) and len(shown) == len(words) and shown[-1] == "a b"
    assert not program(command.format(SECRET)).edits(program(command.format("renewed")))


def test_reports_mask_whole_values_and_keep_harmless_ones():
    words = ["--password", "my pass'word", "https://abc@git.example/x", "Authorization: Bearer abc"]
    shown = ["--password", "REDACTED", "https://REDACTED@git.example/x", "Authorization: Bearer REDACTED"]
    harmless = "--text-key body --eos_token EOS --no-auth data.txt model.sort_key=len".split()
    assert (
        masked_words(words + harmless)
        == shlex.split(masked(shlex.join(words + harmless)))
        == shown + harmless
    )


def test_an_edit_names_its_option_and_shows_only_numbers():
    assert program("--lr 3e-4").edits(program("--lr 0.1")) == [
        "the arguments have '--lr 3e-4' in place of '--lr 0.1'"
    ]
    assert program("a --lr 1").edits(program("a")) == ["the arguments also have '--lr 1'"]
    assert program("a").edits(program("a --lr 1")) == ["the arguments lack '--lr 1'"]
    (edit,) = program("--model small").edits(Program(arguments=f"--model {SECRET}"))
    assert "--model" in edit and SECRET not in edit


def test_replicas_may_differ_in_their_own_options():
    one, other = (packed({"program": program(f"--seed {n} --out-dir=runs/{n}")}) for n in (1, 2))
    assert compared(one, other).is_same


PIECES = [*"-= '*#a1.", "--", "--token", "--apikey", "key", "s3://u:p@b", "?sig=", "seed"]


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.lists(st.lists(st.sampled_from(PIECES), max_size=4).map("".join), max_size=5).map(shlex.join))
def test_the_same_arguments_as_an_earlier_release_stored_them_are_no_edit(text):
    stored = re.sub(r"(?i)((?:^|[-_. ])(?:token|key|secret|password)[= ])\S+", r"\1*", text)
    assert not Program(arguments=digested(text)).edits(Program(arguments=stored))
