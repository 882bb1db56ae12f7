"""A sample source over a memory-mapped file of uint16 tokens."""

import numpy as np


class MappedTokens:
    """Streams take blocks of ``length`` tokens in turn. Decode by ``np.frombuffer(sample, np.uint16)``."""

    def __init__(self, path, length, streams):
        self.file, self.length, self.streams = np.memmap(path, np.uint16, "r"), length, streams

    def tokens(self, stream, index):
        block = (index * self.streams + stream) % (len(self.file) // self.length)
        return self.file[block * self.length : (block + 1) * self.length].tobytes()
