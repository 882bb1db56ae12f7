"""Without failures the runtime trains what torch's own HSDP trains, to the bit."""

import pytest

from tests.ftruntime.train.hsdp import compare


@pytest.mark.slow
@pytest.mark.parametrize("bfloat16", [False, True])
def test_two_replicas_give_the_same_bits_as_native_hsdp(bfloat16):
    """Two gradients have one sum. With more the order counts, and it is another one."""
    found = compare(replicas=2, steps=4, bfloat16=bfloat16)
    assert found.steps == 4, "every replica has trained every step"
    assert found.numbers > 50_000 and found.differing == 0
