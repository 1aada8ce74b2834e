"""Translates the client's errors to those of a file system."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from . import errors


# Each is still caught as the client's error that it replaces.
class FileError(errors.Error, OSError): ...
class Unreachable(errors.Unreachable, ConnectionError): ...
class OutcomeUnknown(errors.OutcomeUnknown, ConnectionError): ...
class Busy(errors.Busy, OSError): ...
class Corrupt(errors.Corrupt, OSError): ...
class ProtocolError(errors.ProtocolError, OSError): ...
class InvalidRequest(errors.InvalidRequest, OSError): ...
class PreconditionFailed(errors.PreconditionFailed, OSError): ...


TRANSLATIONS = {kind.__bases__[0]: kind for kind in (Unreachable, OutcomeUnknown, Busy, Corrupt, ProtocolError, InvalidRequest, PreconditionFailed, FileError)}


@contextmanager
def file_errors(path: str, is_exclusive: bool = False) -> Iterator[None]:
    """``is_exclusive`` says that a failed precondition means an existing file."""
    try:
        yield
    except errors.Error as error:
        if isinstance(error, OSError):
            raise
        raise to_file_error(path, error, is_exclusive) from error


def to_file_error(path: str, error: errors.Error, is_exclusive: bool = False) -> OSError:
    translated: OSError
    if isinstance(error, errors.NotFound):
        translated = FileNotFoundError(path)
    elif isinstance(error, errors.AccessDenied):
        translated = PermissionError(f"{path}: {error}")
    elif isinstance(error, errors.PreconditionFailed) and is_exclusive:
        translated = FileExistsError(path)
    else:
        kind = next(kind for base, kind in TRANSLATIONS.items() if isinstance(error, base))
        translated = kind(f"{path}: {error}", error.code, error.is_retryable)
    translated.__cause__ = error
    return translated


def code_of(error: OSError) -> str | None:
    """Returns the S3 error code behind a translated error."""
    return getattr(error.__cause__, "code", None)
