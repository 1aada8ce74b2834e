"""The file system against s3fs, and against fsspec's own suite. check_batches.py imports these checks, and runs them on its cluster.

TENFOUR_FSSPEC_SEEDS=200 generates that many sequences of operations instead of a few, and runs all of the suite instead of a part.
"""

import contextlib
import gc
import gzip
import io
import os
import pickle
import random
import re
import socket
import tempfile
import threading
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import fsspec
import s3fs
import tenfour
from harness import check, raises
from tenfour.fs import TenfourFileSystem

BUCKET = "batches"
IS_LONG_RUN = "TENFOUR_FSSPEC_SEEDS" in os.environ
SEEDS = int(os.environ.get("TENFOUR_FSSPEC_SEEDS", 2))
ODD_NAMES = ["a b", "ü+é", "100%25", "<&'\">", "a.txt", "a-1", "#x=1", "back\\slash", " edge ", "😀", "..x", "a:b;c"]
MUTATIONS = {"pipe", "write", "create", "touch", "put", "copy", "mv", "rm", "makedirs"}
ATTRIBUTES = [
    {},
    {},
    {"ContentType": "text/csv", "Metadata": {"Step": "7", "a-b": "c d"}},
    {"CacheControl": "no-cache", "ContentLanguage": "de", "ContentDisposition": "inline", "Expires": datetime(2040, 1, 2, tzinfo=UTC)},
    {"ServerSideEncryption": "AES256"},
    {"Tagging": "team=a"},
]


class CountingProxy:
    """Forwards HTTP to the gateway, and counts the requests."""

    def __init__(self, url):
        host, port = url.removeprefix("http://").split(":")
        self.upstream = (host, int(port))
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.requests = []
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            ends = self.listener.accept()[0], socket.create_connection(self.upstream)
            for source, target in ends, ends[::-1]:
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.forward, args=(source, target), daemon=True).start()

    def forward(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                self.requests += re.findall(rb"^[A-Z]+ /\S*(?= HTTP/1.1\r\n)", data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


def connect(world, url):
    """Returns our file system over HTTP, and s3fs. Neither caches listings."""
    keys = {"key": world.cluster.keys["access_key"], "secret": world.cluster.keys["secret_key"], "skip_instance_cache": True}
    return TenfourFileSystem(http=url, **keys), s3fs.S3FileSystem(endpoint_url=url, use_listings_cache=False, **keys)


def stored(client, root):
    """Returns the data and attributes of all objects under a path."""
    bucket, prefix = root.split("/", 1)
    keys = [entry.key for entry in client.list_objects(bucket, f"{prefix}/")]
    buffer = bytearray(1 << 16)
    items = client.get_many_into(bucket, keys, buffer).items if keys else []
    return {key[len(prefix) :]: (buffer[item.offset : item.offset + item.count], item.object.metadata, item.object.headers) for key, item in zip(keys, items)}


def write(fs, path, mode, data, **attributes):
    with fs.open(path, mode, **attributes) as file:
        file.write(data)


def read(fs, path, offset):
    with fs.open(path) as file:
        file.seek(offset)
        return file.read(4), file.readline(), file.tell()


def download(fs, path, suffix, recursive):
    with tempfile.TemporaryDirectory() as directory:
        fs.get(path, directory + suffix, recursive=recursive)
        return {str(file.relative_to(directory)): file.read_bytes() for file in Path(directory).rglob("*") if file.is_file()}


def upload(fs, path, name, source, **attributes):
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "in/sub").mkdir(parents=True)
        for file in "in/page.html", f"in/sub/{name}":
            Path(directory, file).write_text(file)
        fs.put(f"{directory}/{source}", path, recursive=True, **attributes)


def move(fs, source, target, recursive):
    """s3fs fails to move a directory, and deletes whatever matches the source after the copy. Its copy is the reference."""
    if isinstance(fs, TenfourFileSystem):
        fs.mv(source, target, recursive=recursive)
    elif source != target:
        sources = fs.expand_path(source, recursive=recursive)
        fs.copy(source, target, recursive=recursive)
        fs.rm(sources)


def generate_path(generator, names):
    """Most files have a suffix, so that few names are both a file and a directory."""
    return "/" + "/".join(generator.choices(names, k=generator.randint(1, 3))) + generator.choice([".f"] * 7 + [""])


def generate_operation(generator, names, existing):
    """Returns a description, a function of a file system and its root directory, and the path or pattern that it starts from."""

    def new_path():
        return generate_path(generator, names)

    def any_path():
        parts = generator.choice([*existing, new_path()]).rstrip("/").split("/")
        return "/".join(parts[: generator.choice([len(parts), generator.randint(2, len(parts))])])

    path = any_path()
    target = generator.choice([new_path(), any_path()]) + generator.choice(["", "/"])
    pattern = generator.choice([path + "/*", path + "/**", path[:-1] + "?", path[:2] + "*/*", "/**/" + names[0], "/*"])
    source = generator.choice([path, path, path + "/", pattern])
    fresh = new_path()
    data = generator.randbytes(generator.choice([1, 9, 200]))
    attributes = generator.choice(ATTRIBUTES)
    recursive = generator.random() < 0.5
    depth = generator.choice([None, 1, 2])
    start, end = generator.choice([(None, None), (0, 1), (-3, None), (None, 5), (0, 9999)])
    mode = generator.choice(["overwrite", "create"])
    local = generator.choice(["in", "in/", "in/page.html", "in/*"])
    kinds = lambda entries: sorted({(entry["name"], entry["type"], entry["size"]) for entry in entries if not entry["name"].endswith("/")})
    visible = lambda names: sorted({name for name in names if not name.endswith("/")})
    operations = {
        f"pipe {fresh} {mode} {attributes}": lambda fs, root: fs.pipe_file(root + fresh, data, mode=mode, **attributes) and None,
        f"pipe {fresh} {path}": lambda fs, root: fs.pipe({root + fresh: data, root + path + "2": b""}) and None,
        f"write {fresh} {attributes}": lambda fs, root: write(fs, root + fresh, "wb", data, **attributes),
        f"create {path}": lambda fs, root: write(fs, root + path, "xb", data),
        f"touch {target}": lambda fs, root: fs.touch(root + target) and None,
        f"put {local} {target} {attributes}": lambda fs, root: upload(fs, root + target, names[0], local, **attributes),
        f"copy {source} {target} {recursive}": lambda fs, root: fs.copy(root + source, root + target, recursive=recursive),
        f"mv {source} {target} {recursive}": lambda fs, root: move(fs, root + source, root + target, recursive),
        f"rm {source} {recursive}": lambda fs, root: fs.rm(root + source, recursive=recursive) or None,
        f"get {source} {recursive}": lambda fs, root: download(fs, root + source, target[-1] == "/" and "/" or "/out", recursive),
        f"cat {path} {start} {end}": lambda fs, root: fs.cat_file(root + path, start=start, end=end),
        f"cat {pattern}": lambda fs, root: sorted(item for item in fs.cat(root + pattern, on_error="omit").items() if not item[0].endswith("/")),
        f"read {path}": lambda fs, root: read(fs, root + path, len(data) % 7),
        f"info {path}": lambda fs, root: kinds([fs.info(root + path)]),
        f"exists {path}": lambda fs, root: (fs.exists(root + path), fs.isfile(root + path), fs.isdir(root + path)),
        f"ls {path}": lambda fs, root: kinds(fs.ls(root + path, detail=True)),
        f"find {path} {depth} {recursive}": lambda fs, root: visible(fs.find(root + path, maxdepth=depth, withdirs=recursive)),
        f"glob {pattern} {depth}": lambda fs, root: visible(fs.glob(root + pattern, maxdepth=depth)),
        f"du {path}": lambda fs, root: fs.du(root + path),
        f"makedirs {path}": lambda fs, root: fs.makedirs(root + path, exist_ok=True),
    }
    description, operation = generator.choice(list(operations.items()))
    return description, operation, pattern if pattern in description else path


def outcome(operation, fs, root):
    try:
        return repr(operation(fs, root)).replace(root, "")
    except Exception as error:
        return error


def compare_sequence(world, seed, ours, theirs, proxy):
    generator = random.Random(seed)
    names = ["a", *generator.sample(ODD_NAMES, 3)]
    our_root, their_root = (f"{BUCKET}/{side}-{seed}" for side in ("ours", "s3fs"))
    initial = {generate_path(generator, names): generator.choice(ATTRIBUTES) for _ in range(5)}
    for path, attributes in initial.items():
        for root in our_root, their_root:
            world.files.pipe_file(root + path, path.encode(), **attributes)
    state = stored(world.client, our_root)
    compared = 0
    for _ in range(25):
        description, operation, source = generate_operation(generator, names, list(state))
        proxy.requests.clear()
        expected = outcome(operation, theirs, their_root)
        their_requests = proxy.requests[:]
        proxy.requests.clear()
        actual = outcome(operation, ours, our_root)
        verb = description.split()[0]
        before = their_state = state
        if verb in MUTATIONS:
            state = stored(world.client, our_root)
            their_state = stored(world.client, their_root)
        context = f"seed {seed}: {description} in {list(before)}: {actual!r}, but s3fs has {expected!r}"
        if verb == "mv":
            check_move(before, state, context)
        if is_ambiguous(verb, source, before) or (state == before and is_known_difference(verb, actual, expected)):
            pass
        elif isinstance(expected, Exception):
            assert isinstance(actual, Exception), context
            assert not isinstance(expected, FileNotFoundError | FileExistsError) or type(actual) is type(expected), context
        else:
            assert actual == expected, context
            assert state == their_state, f"{context}\n{state}\n{their_state}"
            # Mode "x" also checks when it opens. A call that finds no file also looks for a directory.
            extra_requests = verb == "create" or (verb in ("rm", "copy", "get") and state == before and actual in ("None", "{}"))
            assert len(proxy.requests) <= len(their_requests) + extra_requests, f"{context}\n{proxy.requests}\n{their_requests}"
            compared += 1
        if state != their_state:
            for root in our_root, their_root:
                world.client.delete_many(BUCKET, [root.partition("/")[2] + path for path in state | their_state])
                world.files.pipe({root + path: content for path, (content, *_) in before.items()})
            state = stored(world.client, our_root)
    return compared


def check_move(before, after, context):
    """A move may replace files, but whatever disappears from its path must appear at another."""
    contents = [content for content, *_ in after.values()]
    assert all(path in after or path.endswith("/") or content in contents for path, (content, *_) in before.items()), context


def is_ambiguous(verb, source, state):
    """Returns whether the source includes a name that is both a file and a directory. s3fs then skips or deletes the file."""
    prefix = re.split(r"[*?]", source)[0].rstrip("/")
    both = [path for path in state if any(other.startswith(f"{path}/") for other in state)]
    return verb in ("copy", "mv", "get", "rm", "du", "glob") and any(path.startswith(prefix) for path in both)


def is_known_difference(verb, actual, expected):
    """The README lists these. None of them changes anything."""
    return (
        (verb in ("copy", "mv") and actual == "None" and "to itself" in str(expected))
        or (verb == "mv" and "would overwrite another" in str(actual))
        or (verb == "cat" and actual == "b''" and "not satisfiable" in str(expected))
        # s3fs reads a directory as an empty file, and skips a download whose target is a directory.
        or (verb == "read" and type(actual) is FileNotFoundError and str(expected).startswith("(b'', b''"))
        or (verb == "get" and type(actual) is IsADirectoryError and expected == "{}")
    )


@check
def fsspec_does_what_s3fs_does(world):
    proxy = CountingProxy(world.cluster.http)
    over_http, theirs = connect(world, proxy.url)
    native = TenfourFileSystem(**world.options, http=proxy.url, skip_instance_cache=True)
    compared = sum(compare_sequence(world, seed, (over_http, native)[seed % 2], theirs, proxy) for seed in range(SEEDS))
    assert compared > 12 * SEEDS, "too few operations succeeded"


@check
def fsspec_passes_its_own_suite(world):
    import pytest

    with mock.patch.dict(os.environ, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"):
        import fsspec_suite

        fsspec_suite.file_system = world.files
        fsspec_suite.root = f"{BUCKET}/suite"
        selection = [] if IS_LONG_RUN else ["-k", "not (glob_edge_cases or TestGet or TestPut or same_name or file_to_file or unique)"]
        assert pytest.main([fsspec_suite.__file__, "-q", "--assert=plain", "-p", "no:cacheprovider", *selection]) == 0


@check
def fsspec_works_on_trees_with_few_requests(world):
    proxy = CountingProxy(world.cluster.http)
    files = connect(world, proxy.url)[0]
    keys = [f"tree/{number % 7}/{ODD_NAMES[number % 8]}{number}" for number in range(300)] + ["tree/empty/"]
    world.client.put_many(BUCKET, dict.fromkeys([*keys, "tree-2"], b""))
    for call in files.find, files.du, lambda path: files.glob(f"{path}/**/a*"), files.isdir:
        proxy.requests.clear()
        call(f"{BUCKET}/tree")
        assert len(proxy.requests) == 1, proxy.requests
    proxy.requests.clear()
    files.rm(f"{BUCKET}/tree", recursive=True)
    assert len(proxy.requests) == 2 and [entry.key for entry in world.client.list_objects(BUCKET, "tree")] == ["tree-2"]

    unsafe_in_xml = ["xml/\r\n", "xml/\x01", "xml/a ", "xml/\ufffe", "xml/<&>", "xml/b"]
    world.client.put_many(BUCKET, dict.fromkeys([*unsafe_in_xml, "xml/a"], b""))
    results = files.client.delete_many(BUCKET, [*unsafe_in_xml, "xml/b", "x" * 2000], return_exceptions=True)
    assert results[:-1] == [None] * 7 and type(results[-1]) is tenfour.InvalidRequest
    assert [entry.key for entry in world.client.list_objects(BUCKET, "xml/")] == ["xml/a"]
    raises(tenfour.NotFound, files.client.delete_many, "no-bucket", ["a", "b"])


@check
def fsspec_moves_lose_nothing(world):
    files = world.files
    root = f"{BUCKET}/moves"
    contents = {f"{root}/{name}": name.encode() for name in ("run/a", "run/b", "other/a")}
    files.pipe(contents)
    a, b, other = contents
    for source, target in (a, f"{root}/run/"), (a, f"{root}/run"), (f"tenfour://{a}", a), (f"/{a}", a), (f"{root}/run/*", f"{root}/run/"), ([a, b], [a, b]):
        files.mv(source, target)
    for source, target in ([a, b], [b, a]), ([a, other], f"{root}/flat/"), ([a, other], f"{root}/run/"):
        raises(OSError, files.mv, source, target)
    raises(ValueError, files.mv, [a, b], [f"{root}/c"])
    raises(FileNotFoundError, files.mv, f"{root}/run", "no-bucket/run", recursive=True)
    raises(FileNotFoundError, files.copy, f"{root}/run", "no-bucket/run", recursive=True)
    raises(ValueError, files.rm, "", recursive=True)
    assert files.cat(files.find(root)) == contents
    files.mv(f"{root}/run", f"{root}/run/old", recursive=True)
    with contextlib.suppress(ZeroDivisionError), files.transaction:
        files.mv(other, f"{root}/kept")
        raise ZeroDivisionError
    assert files.find(root) == [f"{root}/{name}" for name in ("kept", "run/old/a", "run/old/b")]

    files.pipe_file(a, b"tagged", Tagging="a=b")
    assert raises(tenfour._fs_errors.InvalidRequest, files.mv, a, b).code == "NotImplemented" and files.exists(a)
    files.pipe_file(f"{root}/escape/../../../x", b"")
    with tempfile.TemporaryDirectory() as directory:
        raises(ValueError, files.get, f"{root}/escape", f"{directory}/a/b/c", recursive=True)


@check
def fsspec_reports_failures_as_os_errors(world):
    calls = "exists isfile isdir info ls find du glob cat cat_file open rm rm_file rmdir makedirs touch".split()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        unreachable = TenfourFileSystem(http=f"http://127.0.0.1:{closed.getsockname()[1]}", attempts=1, **world.cluster.keys)
        denied = TenfourFileSystem(http=world.cluster.http, key=world.cluster.keys["access_key"], secret="outdated")
        for files, kind in (unreachable, tenfour._fs_errors.Unreachable), (denied, PermissionError):
            path = f"{BUCKET}/run/last"
            for call in calls:
                assert f"{BUCKET}/run" in str(raises(kind, getattr(files, call), path))
            raises(kind, files.glob, f"{path}*")
            raises(kind, list, files.walk(path))
            raises(kind, files.get_mapper(path).__contains__, "key")
            raises(kind, write, files, path, "wb", b"")
        error = pickle.loads(pickle.dumps(unreachable.cat_ranges([path], 0, 1)[0]))
        assert isinstance(error, ConnectionError) and isinstance(error, tenfour.Unreachable) and error.is_retryable
    for call in world.client.get_object, world.client.head_object, world.client.open, world.client.get_object_numpy:
        assert str(raises(tenfour.NotFound, call, BUCKET, "absent")).count("'absent'") == 1


@check
def fsspec_honours_or_rejects_options(world):
    keys = world.cluster.keys
    for options in {"anon": True}, {"endpoint": "x"}, {"client_kwargs": {"verify": False}}, {"key": "a", "access_key": "b"}:
        raises(TypeError, TenfourFileSystem, **options)
    options = {"key": keys["access_key"], "secret": keys["secret_key"], "client_kwargs": {"endpoint_url": world.cluster.http}, "anon": False}
    files = TenfourFileSystem(**options, s3_additional_kwargs={"ServerSideEncryption": "AES256"})
    world.cluster.boto3("versions").put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})
    path = "versions/model"
    with files.open(path, "wb") as file:
        file.write(b"old")
    old = file.version_id
    files.pipe(path, b"new")
    files.cp_file(path, "versions/copy", version_id=old)
    write(files, f"{BUCKET}/options-log", "ab", b"1", ContentType="a/b")
    write(files, f"{BUCKET}/options-log", "ab", b"2", ContentType="a/b")
    assert all(files.client.head_object(*name.split("/")).encryption for name in (path, "versions/copy", f"{BUCKET}/options-log"))
    with pickle.loads(pickle.dumps(files.open(path, version_id=old))) as file, fsspec.open(f"tenfour://{path}?versionId={old}", **options) as by_url:
        assert file.read() == by_url.read() == files.cat(path, version_id=old) == files.cat("versions/copy") == b"old"
    assert files.info(path, version_id=old)["VersionId"] == old and files.cat([path], version_id=old) == {path: b"old"}
    raises(tenfour._fs_errors.InvalidRequest, files.cat_file, path, version_id="not a version")
    raises(ValueError, TenfourFileSystem(**options, version_aware=True).rm_file, f"{path}?versionId={old}")
    for call, *arguments in (files.open, "rb"), (files.open, "wb"), (files.open, "ab"), (files.pipe, b""), (files.copy, "versions/b"), (files.ls,), (files.rm,):
        raises(TypeError, call, path, *arguments, SSECustomerKey="unsupported")
    raises(TypeError, files.copy, path, "versions/b", ContentType="a/b")
    raises(ValueError, files.pipe_file, path, b"", mode="append")
    assert files.cat(path) == b"new"


def openers(world, key):
    """Yields functions that open a file in every way, with data to write and a function that decodes the object."""
    files = world.files
    path = f"{BUCKET}/{key}"
    writer = lambda: tenfour.ObjectWriter(world.client, BUCKET, key)
    yield writer, b"new", bytes
    yield lambda: io.TextIOWrapper(io.BufferedWriter(writer())), "new", bytes
    for mode, data in ("wb", b"new"), ("w", "new"):
        yield lambda: files.open(path, mode), data, bytes
        yield lambda: files.open(path, mode, compression="gzip"), data, gzip.decompress


@check
def dropped_files_publish_nothing(world):
    world.client.put_object(BUCKET, "dropped", b"old")
    path = f"{BUCKET}/dropped"
    appenders = [(lambda: world.files.open(path, "a"), "new", None), (lambda: world.files.open(path, "ab", compression="gzip"), b"new", None)]
    cycles = []
    with mock.patch("logging.Logger.warning") as warning:
        for open_file, data, _ in (opener for source in (openers(world, "dropped"), appenders) for opener in source):
            open_file().write(data)
            cycles += [open_file(), cycles]
            cycles[-2].write(data)
        del cycles
        gc.collect()
    assert world.client.get_object(BUCKET, "dropped") == b"old" and warning.call_count >= 14
    for compression, decode in (None, bytes), ("gzip", gzip.decompress):
        file = world.files.open(path, "wb", compression=compression)
        io.TextIOWrapper(file).write("through a temporary wrapper")
        file.close()
        assert decode(world.client.get_object(BUCKET, "dropped")) == b"through a temporary wrapper"


@check
def close_stores_or_raises(world):
    @contextlib.contextmanager
    def job(open_file):
        file = open_file()
        try:
            yield file
        except (KeyboardInterrupt, ZeroDivisionError):
            pass
        finally:
            file.close()

    def fail_in_job(open_file, data, error):
        with job(open_file) as file:
            file.write(data)
            raise error

    for open_file, data, decode in openers(world, "closed"):
        world.client.put_object(BUCKET, "closed", b"old")
        # A block that has opened the file may have left it incomplete.
        raises(ZeroDivisionError, fail_in_job, open_file, data, ZeroDivisionError)
        raises(OSError, fail_in_job, open_file, data, KeyboardInterrupt)
        assert world.client.get_object(BUCKET, "closed") == b"old"
        results = open_file()
        fail_in_job(lambda: results, data, KeyboardInterrupt)
        assert decode(world.client.get_object(BUCKET, "closed")) == b"new"
    late = world.files.open(f"{BUCKET}/contested", "xb")
    world.client.put_object(BUCKET, "contested", b"")
    for file, kind in (late, FileExistsError), (tenfour.ObjectWriter(world.client, "no-bucket", "a"), tenfour.NotFound):
        raises(kind, file.close)
        raises(kind, file.close)
