"""Extracts the code blocks that the documentation marks with `<!-- test: NAME -->`."""

import re
import textwrap

from .rig import REPOSITORY

MARKED_BLOCK = re.compile(r"<!-- test: (\S+) -->\s*```\w*\n(.*?)^ *```", re.DOTALL | re.MULTILINE)


def find_block(name):
    matches = []
    for page in (REPOSITORY / "docs").rglob("*.md"):
        for block_name, text in MARKED_BLOCK.findall(page.read_text()):
            if block_name == name:
                matches.append(textwrap.dedent(text))
    if len(matches) != 1:
        raise LookupError(f"expected one block marked `<!-- test: {name} -->` in docs/, but found {len(matches)}")
    return matches[0]
