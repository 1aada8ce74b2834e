from collections.abc import Callable
from typing import Any, Literal, TypeVar

from .errors import Error

_T = TypeVar("_T")

_Info = tuple[int, str, int, list[tuple[str, str]], tuple[int, int], str, str]
_Object = tuple[int, str, int, list[tuple[str, str]]]
_Item = tuple[str, int, int | None]
_Page = tuple[list[tuple[str, int, str, int]], list[str], str | None]
_Version = tuple[str, bool, bool, int, str, int]
_VersionPage = tuple[list[tuple[str, _Version | None]], str | None]
_Counters = list[tuple[str, int]]
# Aliases for NativeClient, whose method `list` shadows the built-in.
_Strings = list[str]
_Numbers = list[int]
_Headers = list[tuple[str, str]]
_Buckets = list[tuple[str, int]]

def set_timeout_scale(factor: float) -> None: ...
def transports() -> list[tuple[str, str | None]]: ...

class Cancellation:
    def __new__(cls) -> Cancellation: ...
    def run(self, call: Callable[[], _T]) -> _T: ...
    def cancel(self) -> None: ...

class NativeClient:
    def __new__(
        cls,
        endpoints: _Strings,
        http: str | None,
        access_key: str,
        secret_key: str,
        session_token: str | None,
        region: str,
        pool_bytes: int,
        zero_copy_from: int,
        kept_bytes: int,
        part_bytes: int,
        connect_timeout_s: float,
        answer_timeout_s: float,
        attempts: int,
        patience_s: float,
        overwrite: bool,
        traffic_class: int,
        wire_encryption: str,
        customer_key: bytes | None,
    ) -> NativeClient: ...
    def put(
        self,
        bucket: str,
        key: str,
        data: Any,
        headers: _Headers,
        if_match: str | None,
        only_if_absent: bool,
        mode: str,
        wants_fast_etag: bool,
    ) -> tuple[str, str, str, str | None]: ...
    def get(
        self, bucket: str, key: str, start: int, stop: int | None, if_match: str | None, version: str | None
    ) -> tuple[bytes, _Info]: ...
    def first(self, bucket: str, key: str, version: str | None) -> tuple[bytes, _Info]: ...
    def get_into(
        self,
        bucket: str,
        key: str,
        buffer: Any,
        start: int,
        stop: int | None,
        if_match: str | None,
        version: str | None,
    ) -> tuple[int, _Info]: ...
    def head(self, bucket: str, key: str, version: str | None) -> _Info: ...
    def delete(
        self, bucket: str, key: str, if_match: str | None, version: str | None
    ) -> tuple[str | None, bool]: ...
    def list(
        self,
        bucket: str,
        prefix: str,
        delimiter: str,
        after: str | None,
        token: str | None,
        most: int,
    ) -> _Page: ...
    def list_versions(
        self,
        bucket: str,
        prefix: str,
        delimiter: str,
        after: str | None,
        token: str | None,
        most: int,
    ) -> _VersionPage: ...
    def create_bucket(self, bucket: str) -> None: ...
    def delete_bucket(self, bucket: str) -> None: ...
    def list_buckets(self) -> _Buckets: ...
    def transport(self) -> str: ...
    def counters(self) -> _Counters: ...
    def release_registrations(self) -> None: ...
    def left_to_parent(self) -> _Numbers: ...
    def close(self) -> None: ...

class _MappedRange:
    def __buffer__(self, flags: int, /) -> memoryview: ...

class NativeHandle:
    def describe(self) -> tuple[str, str, _Object]: ...
    def mode(self) -> Literal["mapped", "rdma-read", "request", "unpinned", "closed"]: ...
    def load(self) -> None: ...
    def read(self, offset: int, length: int | None) -> bytes: ...
    def read_into(self, offset: int, buffer: Any) -> int: ...
    def try_view(self, offset: int, length: int | None) -> _MappedRange | None: ...
    def close(self) -> None: ...

def get_many(client: NativeClient, bucket: str, items: list[_Item]) -> list[bytes | Error | None]: ...
def get_many_into(
    client: NativeClient, bucket: str, items: list[_Item], buffer: Any
) -> tuple[list[tuple[int, int, int, _Object] | Error], int, str]: ...
def put_many(
    client: NativeClient, bucket: str, objects: list[tuple[str, Any]], headers: _Headers, only_if_absent: bool
) -> list[tuple[str, str, str] | Error]: ...
def open_object(client: NativeClient, bucket: str, key: str, version: str | None, one_sided: bool) -> NativeHandle: ...
def open_many(client: NativeClient, bucket: str, keys: list[str], one_sided: bool) -> list[NativeHandle | Error]: ...
def open_prefix(client: NativeClient, bucket: str, prefix: str, one_sided: bool) -> list[NativeHandle]: ...
