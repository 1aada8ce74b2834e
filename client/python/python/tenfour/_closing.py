"""Tells a program's own ``close()`` from those that must not publish a file.

Text and compression wrappers close the file below them in the same way when they are done, when their ``with`` block has raised, and when they are
garbage-collected. Only the first may replace an object.
"""

from __future__ import annotations

import dis
import inspect
import logging
import sys
import traceback
from collections.abc import Callable

# Packages whose context managers only close a file. They never handle the exception, so nothing runs as if the file were stored.
WRAPPER_PACKAGES = frozenset({"bz2", "codecs", "contextlib", "fsspec", "gzip", "lzma", "pandas", "tenfour"})
EXIT_AFTER_EXCEPTION = dis.opmap["WITH_EXCEPT_START"]


class CloseGuard:
    """Create it when the file is opened."""

    def __init__(self, name: str) -> None:
        self._name = name
        # A file that is opened while an exception is handled, such as a crash report, is not affected by it.
        self._earlier_exception = sys.exception()
        self._lines_at_open = {frame.f_code: line for frame, line in traceback.walk_stack(inspect.currentframe())}
        self.is_wrapper_dropped = False
        """Set by the file's ``_dealloc_warn``, which the finalizers of :mod:`io`'s wrappers call before they flush and close it."""

    def skips_close(self) -> bool:
        """Returns whether this ``close()`` comes from a wrapper's finalizer. The file then stays open, since its owner may still close it."""
        is_skipped = self.is_wrapper_dropped
        self.is_wrapper_dropped = False
        return is_skipped

    def discard_if_block_failed(self, discard: Callable[[], None]) -> bool:
        """Discards the file if its own ``with`` block has raised. Then returns true to a known wrapper, and raises to any other caller."""
        error = sys.exception()
        if error is None or error is self._earlier_exception:
            return False
        is_called_by_wrapper = True
        for frame, line in traceback.walk_stack(inspect.currentframe()):
            if frame.f_code.co_code[frame.f_lasti] == EXIT_AFTER_EXCEPTION:
                # `line` is that of the `with` statement. A file that was opened before it belongs to the block only if the block wraps it.
                if not is_called_by_wrapper and self._lines_at_open.get(frame.f_code, 0) < line:
                    return False
                break
            is_called_by_wrapper &= frame.f_globals.get("__name__", "").partition(".")[0] in WRAPPER_PACKAGES
        else:
            return False
        discard()
        message = f"{self._name!r} was not stored, because the `with` block that it belongs to has raised"
        error.add_note(message)
        if is_called_by_wrapper:
            return True
        # A handler that expects KeyboardInterrupt would take it for the one that it has already dealt with.
        raise error if isinstance(error, Exception) else OSError(message)


def warn_unclosed(name: str) -> None:
    logging.getLogger("tenfour._writer").warning("data for %r was not stored, because its file was never closed: use a `with` block", name)
