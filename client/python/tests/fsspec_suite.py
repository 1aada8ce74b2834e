"""fsspec's own abstract test suite, for pytest. check_fsspec.py runs it, and sets `file_system` and `root`."""

import itertools

import pytest
from fsspec.tests import abstract

file_system = None
root = None
NUMBERS = itertools.count()


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return file_system

    @pytest.fixture
    def fs_path(self):
        return f"{root}/{next(NUMBERS)}"

    @pytest.fixture
    def supports_empty_directories(self):
        return False


class TestCopy(abstract.AbstractCopyTests, Fixtures): ...
class TestGet(abstract.AbstractGetTests, Fixtures): ...
class TestPut(abstract.AbstractPutTests, Fixtures): ...
class TestOpen(abstract.AbstractOpenTests, Fixtures): ...
class TestPipe(abstract.AbstractPipeTests, Fixtures): ...
