// NCCL's point-to-point calls. A send ends only when it is received, as that of a large tensor does.
#include "stand_in.h"

int ncclSend(void* buffer, size_t count, int type, int peer, Communicator* group, void* stream) {
  return communicate(group, (Work){.counters = group->counters->messages[group->rank][peer], .size = 2}, 0, stream);
}

int ncclRecv(void* buffer, size_t count, int type, int peer, Communicator* group, void* stream) {
  return communicate(group, (Work){.counters = group->counters->messages[peer][group->rank], .size = 2}, 1, stream);
}
