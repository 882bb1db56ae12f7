"""Keeps the secrets of a command line out of files."""

import hashlib
import re
from collections.abc import Sequence
from typing import Final

# Earlier releases stored arguments with only this mask. It comes first, so that theirs give equal digests.
_RELEASED_MASK: Final = re.compile(r"((?:^|[-_. ])(?:token|key|secret|password)[= ])\S+", re.IGNORECASE)
# Options such as --eos-token and --text-key hold no secrets, and a replay needs their values.
_HARMLESS: Final = ("bos", "eos", "pad", "unk", "mask", "text", "label", "input", "sort", "json", "no", "use")
_SECRET_NAME: Final = (
    "".join(f"(?<!{word}[-_])" for word in _HARMLESS)
    + "(?:token|keys?|secret|passw(?:or)?d|passphrase|credentials?|auth)"
)
_SECRET_OPTION: Final = re.compile(
    rf"((?<!\S)-\S*{_SECRET_NAME}\s(?!--)|{_SECRET_NAME}=|Bearer[ \0])(?:'[^']*'(?:\"'\"'[^']*')*|[^\s']+)",
    re.IGNORECASE,
)
_SECRET_OF_URL: Final = re.compile(
    r"(?:(?<=://)[^/\s]*:|(?<=https://)|(?<=http://))[^/\s]+(?=@)|(?<=\?)[^\s']*(?:sig|token|key)[^\s']*",
    re.IGNORECASE,
)
# The name of an option, a number so short that its digest would not hide it, or what is hidden already.
_READABLE: Final = re.compile(r"--[\w.-]*|-[a-z_-]+|[a-z_.]*seed|[-+.\de]{1,10}|\*'?|#[\da-f]{8}")
_NAME_AND_VALUE: Final = re.compile(r"('?[\w.+-]+=(?=[^=\s']))?(\S+)")


def masked(command: str, mask: str = "REDACTED") -> str:
    """Replace what looks like a secret, such as the value of ``--apikey`` or the signature of a URL."""
    return _SECRET_OPTION.sub(rf"\1{mask}", _SECRET_OF_URL.sub(mask, command))


def masked_words(command: Sequence[str]) -> list[str]:
    # Spaces and quotes inside a word stand aside as control characters, so that a value is masked whole.
    text = " ".join(word.translate(str.maketrans(" '\n\t", "\0\1\2\3")) for word in command)
    return [word.translate(str.maketrans("\0\1\2\3", " '\n\t")) for word in masked(text).split(" ")]


def digested(arguments: str) -> str:
    """Replace each value by a digest, since any may be a secret. Applying it twice changes nothing more.

    What looks like a secret is masked instead, so that renewing it does not count as an edit of the job.
    """

    def hide(word: re.Match[str]) -> str:
        if _READABLE.fullmatch(word[2]):
            return word[0]
        digest = hashlib.blake2b(word[2].encode(errors="replace"), digest_size=4).hexdigest()
        return f"{word[1] or ''}#{digest}"

    return masked(_NAME_AND_VALUE.sub(hide, masked(_RELEASED_MASK.sub(r"\1*", arguments), "*")), "*")
