// What ProcessGroupNCCL calls of libnccl. Ranks count their collectives in a file of the working directory.
#include "stand_in.h"

typedef struct {
  char file[128];
} UniqueId;

int ncclGetUniqueId(UniqueId* id) {
  static int made;
  sprintf(id->file, "nccl-%d-%d", getpid(), __sync_fetch_and_add(&made, 1));
  return SUCCESS;
}

int ncclCommInitRankConfig(Counters** out, int size, UniqueId id, int rank) {
  int file = open(id.file, O_RDWR | O_CREAT, 0600);
  if (ftruncate(file, 4096)) return INVALID_VALUE;
  *out = malloc(sizeof(Counters));
  **out = (Counters){mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0), rank, size};
  return close(file);
}

static int collective(Counters* counters, void* stream) {
  *marker_of(stream) = (Marker){counters, ++counters->counts[counters->rank]};
  return SUCCESS;
}

int ncclAllReduce(void* source, void* target, size_t count, int type, int operation, Counters* counters,
                  void* stream) {
  return collective(counters, stream);
}

int ncclReduceScatter(void* source, void* target, size_t count, int type, int operation, Counters* counters,
                      void* stream) {
  ONCE(REPORT("reduce-scatter among %d ranks", counters->size));
  return collective(counters, stream);
}

int ncclAllGather(void* source, void* target, size_t count, int type, Counters* counters, void* stream) {
  return collective(counters, stream);
}

// The group of torch 2.16 calls these too.
int ncclAllReduceConfig() __attribute__((alias("ncclAllReduce")));
int ncclReduceScatterConfig() __attribute__((alias("ncclReduceScatter")));
int ncclAllGatherConfig() __attribute__((alias("ncclAllGather")));
SUCCEEDS(ncclCommRegister) SUCCEEDS(ncclCommDeregister)

int ncclCommUserRank(Counters* counters, int* out) {
  *out = counters->rank;
  return SUCCESS;
}

int ncclCommCount(Counters* counters, int* out) {
  *out = counters->size;
  return SUCCESS;
}

int ncclCommGetAsyncError(Counters* counters, int* error) {
  *error = SUCCESS;
  return SUCCESS;
}

int ncclCommAbort(Counters* counters) {
  counters->aborted = 1;
  REPORT("communicator aborted");
  return SUCCESS;
}

SUCCEEDS(ncclGroupStart) SUCCEEDS(ncclGroupEnd) SUCCEEDS(ncclCommFinalize) SUCCEEDS(ncclCommDestroy)
