"""Assert an upper bound on the memory that a block of code allocates."""

import sys
import tracemalloc
from contextlib import contextmanager

# Protobuf imports this on first use, and compiling it takes 15 MB.
import google.protobuf.descriptor_pb2  # noqa: F401

# CPython keeps its interned strings in one dictionary, which it rebuilds from time to time. That
# allocates megabytes, and can happen in any test. These are the dictionary's possible sizes.
SIZES_OF_INTERNED_STRINGS = {32 + 4 * 2**n + 16 * (2 ** (n + 1) // 3) for n in range(16, 25)}


@contextmanager
def allocating_less_than(size):
    """Assert that the block's peak memory use is less than `size` bytes above the baseline."""
    modules = set(sys.modules)
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
        if peak >= size:
            kept = {trace.size for trace in tracemalloc.take_snapshot().traces}
            peak -= max(kept & SIZES_OF_INTERNED_STRINGS, default=0)
    finally:
        tracemalloc.stop()
    assert peak < size, f"{peak} bytes; first imported: {sorted(sys.modules.keys() - modules)}"
