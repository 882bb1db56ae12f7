"""A search of the heap must not disturb the script's threads."""

import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from emulator.gpu import heap


def build_tuple_during(search):
    """Return a tuple that another thread has begun before ``search``, and ends while its result is held."""
    begun, searched = threading.Event(), threading.Event()

    def numbers():
        yield 1
        begun.set()
        searched.wait()
        yield 2

    with ThreadPoolExecutor(1) as pool:
        built = pool.submit(tuple, numbers())
        begun.wait()
        found = search()
        searched.set()
        assert any(each is begun for each in found)
        return built.result()


def test_another_thread_can_finish_its_tuple():
    assert build_tuple_during(heap.get_objects) == (1, 2)


def test_the_plain_search_breaks_that_thread():
    try:
        build_tuple_during(gc.get_objects)
    except SystemError:
        return
    pytest.skip("this Python hides unfinished tuples from gc.get_objects")


def test_a_search_keeps_no_object_alive():
    gc.disable()
    try:
        found = threading.Event()
        reference = weakref.ref(found)
        heap.get_objects()
        del found
        assert reference() is None
    finally:
        gc.enable()
