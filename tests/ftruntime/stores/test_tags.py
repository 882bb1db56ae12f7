"""Messages keep their tags when classes are renamed: a store or a client may be of the first release."""

from ftruntime.driver.peers.operator import OperatorReply, OperatorRequest
from ftruntime.stores.embedded import Reply, Request

RELEASED = "Ask Subscribe Announce Publish Look Answered Changed Seated Standing Looked Tell Told".split()


def test_tags_are_those_of_the_first_release():
    kinds = [*Request.__args__, *Reply.__args__, OperatorRequest, OperatorReply]
    assert [kind.__struct_config__.tag for kind in kinds] == RELEASED
