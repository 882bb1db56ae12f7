// What ProcessGroupNCCL calls of libnccl. Ranks count their collectives in a file of the working directory.
#include "stand_in.h"

#include <signal.h>

enum { UNHANDLED_CUDA_ERROR = 1, INVALID_ARGUMENT = 4, INVALID_USAGE = 5, REMOTE_ERROR = 6, IN_PROGRESS = 7 };
enum { INITIALIZING = 1, FIRST_ALL_REDUCE = 2 };
enum { COMMUNICATOR_BYTES = 400 << 20 };

char host_letter(void) { return *(getenv("FTHSDP_HOST") ?: "-"); }

static int needs_dead_nic(const Communicator* group) {
  int has_dead_nic = 0, spans_hosts = 0;
  for (int rank = 0; rank < group->size; rank++) {
    char name[16], host = group->counters->hosts[rank];
    if (!host) continue;
    sprintf(name, "dead-nic-%c", host);
    has_dead_nic |= !access(name, F_OK);
    spans_hosts |= host != host_letter();
  }
  return has_dead_nic && spans_hosts;
}

// In the phase that STAND_IN_DIES_CONNECTING names, a member dies as soon as all others wait for it.
static int begin_connecting(Communicator* group, int phase) {
  volatile long* arrivals = group->counters->arrivals + phase;
  if (atoi(getenv("STAND_IN_DIES_CONNECTING") ?: "0") == phase) {
    while (*arrivals < group->size - 1) usleep(2000);
    REPORT("dies in phase %d of connecting", phase);
    raise(SIGKILL);
  }
  group->phase = phase;
  group->connected_s = seconds() + atoi(getenv("STAND_IN_CONNECT_MS")) / 1e3;
  __sync_fetch_and_add(arrivals, 1);
  return IN_PROGRESS;
}

static int is_connecting(const Communicator* group) {
  if (group->aborted) return 0;
  return group->phase && (group->counters->arrivals[group->phase] < group->size || seconds() < group->connected_s);
}

typedef struct {
  size_t size;
  unsigned magic, version;
  int blocking;
} Config;

typedef struct {
  char file[128];
} UniqueId;

int ncclGetUniqueId(UniqueId* id) {
  static int made;
  sprintf(id->file, "nccl-%d-%d", getpid(), __sync_fetch_and_add(&made, 1));
  return SUCCESS;
}

int ncclCommInitRankConfig(Communicator** out, int size, UniqueId id, int rank, const Config* config) {
  if (!reserve_gpu_bytes(COMMUNICATOR_BYTES)) {
    REPORT("no memory for a communicator");
    return UNHANDLED_CUDA_ERROR;
  }
  size_t bytes = sizeof *(*out)->counters;
  int file = open(id.file, O_RDWR | O_CREAT, 0600);
  if (ftruncate(file, bytes)) return INVALID_VALUE;
  *out = malloc(sizeof(Communicator));
  **out = (Communicator){mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0), rank, size};
  strcpy((*out)->file, id.file);
  close(file);
  (*out)->counters->hosts[rank] = host_letter();
  return getenv("STAND_IN_CONNECT_MS") && !config->blocking ? begin_connecting(*out, INITIALIZING) : SUCCESS;
}

// Ranks of one color get a communicator, in the order of their keys. A negative color gets none.
int ncclCommSplit(Communicator* parent, int color, int key, Communicator** out, const Config* config) {
  if (parent->splits == SPLITS) return INVALID_USAGE;
  __auto_type members = parent->counters->splits[parent->splits++];
  members[parent->rank].color = color;
  members[parent->rank].key = key;
  __sync_fetch_and_add(&members[parent->rank].has_come, 1);
  int rank = 0, size = 0;
  for (int other = 0; other < parent->size; other++) {
    while (!members[other].has_come) usleep(2000);
    if (members[other].color != color) continue;
    size++;
    rank += members[other].key < key || (members[other].key == key && other < parent->rank);
  }
  UniqueId id;
  sprintf(id.file, "%.80s-split-%ld-%d", parent->file, parent->splits, color);
  *out = NULL;
  return color < 0 ? SUCCESS : ncclCommInitRankConfig(out, size, id, rank, config);
}

// An all-reduce in place. Each rank leaves its addends in a file, and then adds all in the order of the ranks.
enum { FLOAT16 = 6, FLOAT32 = 7 };  // any other type is bfloat16
typedef struct Sum {
  Communicator* group;
  long number, count, type;
  void* values;
} Sum;
static __thread Sum* next_sum;

static FILE* addends_of(const Sum* sum, int rank, const char* mode) {
  char name[200];
  sprintf(name, "%s-%ld-%d", sum->group->file, sum->number, rank);
  return fopen(name, mode);
}

void offer_addends(Sum* sum) {
  FILE* file = addends_of(sum, sum->group->rank, "w");
  for (long i = 0; i < sum->count; i++) {
    float value = 0;
    if (sum->type == FLOAT32) value = ((float*)sum->values)[i];
    else if (sum->type == FLOAT16) value = ((_Float16*)sum->values)[i];
    else memcpy((short*)&value + 1, (short*)sum->values + i, sizeof(short));
    fwrite(&value, sizeof value, 1, file);
  }
  fclose(file);
}

static unsigned short nearest_bfloat16(float value) {
  unsigned bits;
  memcpy(&bits, &value, sizeof bits);
  return value != value ? 0x7FC0 : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;  // a tie goes to the even one
}

void add_up(Sum* sum) {
  float value, *totals = calloc(sum->count + 1, sizeof(float));
  for (int rank = 0; rank < sum->group->size; rank++) {
    FILE* file = addends_of(sum, rank, "r");
    for (long i = 0; i < sum->count && fread(&value, sizeof value, 1, file); i++)
      totals[i] = rank ? totals[i] + value : value;  // a sum that began with 0 would lose -0
    fclose(file);
  }
  for (long i = 0; i < sum->count; i++) {
    if (sum->type == FLOAT32) ((float*)sum->values)[i] = totals[i];
    else if (sum->type == FLOAT16) ((_Float16*)sum->values)[i] = totals[i];
    else ((unsigned short*)sum->values)[i] = nearest_bfloat16(totals[i]);
  }
  free(totals);
}

// The calls between ncclGroupStart and ncclGroupEnd do not wait for each other.
static __thread int group_depth, group_calls;
static __thread Work* before_group;

int ncclGroupStart(void) {
  if (!group_depth++) group_calls = 0;
  return SUCCESS;
}

int ncclGroupEnd(void) {
  group_depth--;
  return SUCCESS;
}

int communicate(Communicator* group, Work work, int own, void* stream) {
  if (group->aborted) return INVALID_USAGE;
  if (needs_dead_nic(group)) return REMOTE_ERROR;
  if (await_context(__func__)) return UNHANDLED_CUDA_ERROR;
  Marker* marker = marker_of(stream);
  if (!group_depth || !group_calls++) before_group = marker->last;
  work.after[0] = before_group;
  work.own = work.counters + own;
  work.aborted = &group->aborted;
  work.sum = next_sum;
  next_sum = NULL;
  marker->last = enqueue((Work){{marker->last, enqueue(work)}});
  return SUCCESS;
}

enum { ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, BROADCAST, OPERATIONS };

static int collective(int operation, size_t count, int type, Communicator* group, void* stream) {
  static const int type_bytes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
  int kind = (count * OPERATIONS + operation) % KINDS;
  double passes = operation == BROADCAST ? 1 : operation == ALL_REDUCE ? 2 : group->size;
  Work work = {.counters = group->counters->collectives[kind], .size = group->size};
  work.arrivals_s = group->counters->arrivals_s[kind];
  work.lasts_s = stand_in_pace.kernel_s + passes * count * type_bytes[type] * stand_in_pace.byte_s;
  stand_in_usage.collectives++;
  return communicate(group, work, group->rank, stream);
}

int ncclAllReduce(void* source, void* target, size_t count, int type, int operation, Communicator* group,
                  void* stream) {
  if (getenv("STAND_IN_VALUES"))
    *(next_sum = malloc(sizeof(Sum))) = (Sum){group, group->sums++, count, type, target};
  int status = group->phase == INITIALIZING ? begin_connecting(group, FIRST_ALL_REDUCE) : SUCCESS;
  return collective(ALL_REDUCE, count, type, group, stream) ?: status;
}

int ncclReduceScatter(void* source, void* target, size_t count, int type, int operation, Communicator* group,
                      void* stream) {
  ONCE(REPORT("reduce-scatter among %d ranks", group->size));
  return collective(REDUCE_SCATTER, count, type, group, stream);
}

int ncclAllGather(void* source, void* target, size_t count, int type, Communicator* group, void* stream) {
  return collective(ALL_GATHER, count, type, group, stream);
}

int ncclBcast(void* buffer, size_t count, int type, int root, Communicator* group, void* stream) {
  return collective(BROADCAST, count, type, group, stream);
}

int ncclBroadcast(void* source, void* target, size_t count, int type, int root, Communicator* group, void* stream) {
  return collective(BROADCAST, count, type, group, stream);
}

// The group of torch 2.16 calls these too.
int ncclAllReduceConfig() __attribute__((alias("ncclAllReduce")));
int ncclReduceScatterConfig() __attribute__((alias("ncclReduceScatter")));
int ncclAllGatherConfig() __attribute__((alias("ncclAllGather")));
SUCCEEDS(ncclCommRegister) SUCCEEDS(ncclCommDeregister)

int ncclCommUserRank(Communicator* group, int* out) {
  *out = group->rank;
  return SUCCESS;
}

int ncclCommCount(Communicator* group, int* out) {
  *out = group->size;
  return SUCCESS;
}

int ncclCommGetAsyncError(Communicator* group, int* error) {
  if (group && group->is_freed) ONCE(REPORT("a freed communicator is used"));
  int was_connecting = group && is_connecting(group);
  if (!group || was_connecting) usleep(2000);  // torch asks in a tight loop
  if (!group) return INVALID_ARGUMENT;
  *error = needs_dead_nic(group) ? REMOTE_ERROR : was_connecting ? IN_PROGRESS : SUCCESS;
  return SUCCESS;
}

// It ends the communicator's work, as an abort does, but frees nothing.
int ncclCommRevoke(Communicator* group, int flags) {
  group->aborted = 1;
  return SUCCESS;
}

int ncclCommAbort(Communicator* group) {
  if (!group) return SUCCESS;
  reserve_gpu_bytes(-COMMUNICATOR_BYTES);
  group->aborted = group->is_freed = 1;
  REPORT("communicator aborted");
  return SUCCESS;
}

int ncclCommDestroy(Communicator* group) {
  if (group) reserve_gpu_bytes(-COMMUNICATOR_BYTES);
  return SUCCESS;
}

SUCCEEDS(ncclCommFinalize)
