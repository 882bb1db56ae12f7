// What FTAR, Triton's launcher and UCX call of libcuda. The GPU says that it does not order RDMA writes.
#include "stand_in.h"

// -- devices and contexts ----------------------------------------------------------------------

static __thread void* pushed_contexts[64];
static __thread int pushed;

static int own_device(void) { return atoi(getenv("LOCAL_RANK") ?: "0"); }

#define STORES(name, parameters, statement) int name parameters { statement; return SUCCESS; }
STORES(cuDeviceGet, (int* out, int index), *out = index)
STORES(cuDeviceGetName, (char* out), strcpy(out, "stand-in"))
STORES(cuDeviceGetUuid_v2, (char* out, int index), (memset(out, index + 1, 16), *out = host_letter()))
STORES(cuDeviceTotalMem_v2, (size_t* out), *out = GPU_BYTES)
STORES(cuDevicePrimaryCtxRetain, (void** out, int index), *out = &has_context[index])
STORES(cuDevicePrimaryCtxGetState, (int index, int* flags, int* active), *active = has_context[index] > 0)
STORES(cuCtxGetCurrent, (void** out), *out = pushed ? pushed_contexts[pushed - 1] : &has_context[own_device()])
STORES(cuCtxPushCurrent_v2, (void* context), pushed_contexts[pushed++] = context)
STORES(cuCtxGetId, (void* context, long* out), *out = 1)
RETURNS(cuDriverGetVersion, CUDA_VERSION)
RETURNS(cuCtxGetDevice, own_device())
RETURNS(cuCtxGetFlags, 0)
SUCCEEDS(cuCtxSetCurrent) SUCCEEDS(cuDevicePrimaryCtxRelease_v2)
UNSUPPORTED(cuCtxGetLimit) UNSUPPORTED(cuCtxSetLimit) UNSUPPORTED(cuGetProcAddress_v2)

int cuGetErrorString(int error, const char** out) {
  void* runtime = dlopen("libcudart.so.13", RTLD_NOW | RTLD_NOLOAD);
  *out = runtime ? ((const char* (*)(int))dlsym(runtime, "cudaGetErrorString"))(error) : "stand-in";
  return SUCCESS;
}

// A real driver is unusable in the fork of a process that has initialised it.
static pid_t initialised_in;

int cuInit(unsigned flags) {
  if (getenv("STAND_IN_INIT_ERROR")) return atoi(getenv("STAND_IN_INIT_ERROR"));
  if (!initialised_in) initialised_in = getpid();
  return initialised_in == getpid() ? SUCCESS : NOT_INITIALIZED;
}

int cuDeviceGetCount(int* out) {
  *out = GPUS;
  return initialised_in == getpid() ? SUCCESS : NOT_INITIALIZED;
}

int cuCtxPopCurrent_v2(void** out) {
  pushed--;
  if (out) *out = pushed_contexts[pushed];
  return SUCCESS;
}

int cuDeviceGetAttribute(int* out, int attribute, int index) {
  enum { WARP_SIZE = 10, PCI_BUS = 33, MAJOR = 75, SHARED_MEMORY_BYTES = 97, RDMA_FLUSH_OPTIONS = 117 };
  switch (attribute) {
    case WARP_SIZE: *out = 32; break;
    case PCI_BUS: *out = 16 + index; break;
    case MAJOR: *out = 9; break;
    case SHARED_MEMORY_BYTES: *out = 227 << 10; break;
    case RDMA_FLUSH_OPTIONS: *out = 1; break;
    default: *out = 0;
  }
  return SUCCESS;
}

// -- memory ----------------------------------------------------------------------------------

int cuPointerGetAttribute(void* out, int attribute, char* address) {
  enum { CONTEXT = 1, MEMORY_TYPE = 2, POINTER = 3, BUFFER_ID = 7, MANAGED = 8, DEVICE = 9, IPC_CAPABLE = 10 };
  enum { HANDLE_TYPES = 14, MEMORY_POOL = 17 };
  Allocation* found = allocation_at(address);
  switch (attribute) {
    case CONTEXT: *(void**)out = found && !found->is_pool ? &has_context[own_device()] : NULL; break;
    case MEMORY_TYPE: *(int*)out = found ? 2 : 0; break;
    case POINTER: *(void**)out = address; break;
    case BUFFER_ID: *(void**)out = found; break;
    case MANAGED: *(int*)out = 0; break;
    case DEVICE: *(int*)out = own_device(); break;
    case IPC_CAPABLE: *(int*)out = 1; break;
    case HANDLE_TYPES:
    case MEMORY_POOL: *(long*)out = 0; break;
    default: return INVALID_VALUE;
  }
  return SUCCESS;
}

int cuPointerGetAttributes(unsigned count, int* attributes, void** out, char* address) {
  for (unsigned i = 0; i < count; i++) cuPointerGetAttribute(out[i], attributes[i], address);
  return SUCCESS;
}

int cuMemGetAddressRange_v2(char** start, size_t* bytes, char* address) {
  Allocation* found = allocation_at(address);
  if (!found) return NOT_FOUND;
  if (start) *start = found->address;
  if (bytes) *bytes = found->bytes;
  return SUCCESS;
}

// FTAR must not share memory by CUDA IPC: a mapping would outlive a killed rank.
int cuIpcGetMemHandle() {
  REPORT("memory exported by CUDA IPC");
  return NOT_SUPPORTED;
}

int cuFlushGPUDirectRDMAWrites(int target, int scope) {
  ONCE(REPORT("flush with scope %d", scope));
  return SUCCESS;
}

int cuMemAlloc_v2(void** out, size_t bytes) { return cudaMalloc(out, bytes); }
int cuMemFree_v2(char* address) { return cudaFree(address); }
STORES(cuMemcpyAsync, (void* target, void* source, size_t bytes), memmove(target, source, bytes))
STORES(cuMemcpyDtoDAsync_v2, (void* target, void* source, size_t bytes), memmove(target, source, bytes))
SUCCEEDS(cuMemHostRegister_v2) SUCCEEDS(cuMemHostUnregister) SUCCEEDS(cuPointerSetAttribute)

// UCX links to these, and does without them.
UNSUPPORTED(cuIpcOpenMemHandle_v2) UNSUPPORTED(cuIpcCloseMemHandle) UNSUPPORTED(cuMemAllocManaged)
UNSUPPORTED(cuMemExportToShareableHandle) UNSUPPORTED(cuMemImportFromShareableHandle)
UNSUPPORTED(cuMemGetAllocationGranularity) UNSUPPORTED(cuMemGetAllocationPropertiesFromHandle)
UNSUPPORTED(cuMemRetainAllocationHandle) UNSUPPORTED(cuMemRangeGetAttribute)
UNSUPPORTED(cuMemPoolDestroy) UNSUPPORTED(cuMemPoolSetAccess) UNSUPPORTED(cuMemPoolExportPointer)
UNSUPPORTED(cuMemPoolImportPointer) UNSUPPORTED(cuMemPoolExportToShareableHandle)
UNSUPPORTED(cuMemPoolImportFromShareableHandle) UNSUPPORTED(cuMemcpyBatchAsync_v2) UNSUPPORTED(cuMemcpyHtoD_v2)

// -- streams and events, whose copies are done at once ---------------------------------------------

int cuStreamCreate(void** out) { return new_marker(out); }
int cuEventCreate(void** out) { return new_marker(out); }
int cuEventRecord(Marker* event, void* stream) { return cudaEventRecord(event, stream); }
int cuEventQuery(Marker* event) { return cudaEventQuery(event); }
int cuStreamQuery(void* stream) { return cudaEventQuery(marker_of(stream)); }
STORES(cuStreamIsCapturing, (void* stream, int* status), *status = 0)
SUCCEEDS(cuEventDestroy_v2)
SUCCEEDS(cuStreamSynchronize) SUCCEEDS(cuStreamDestroy_v2) SUCCEEDS(cuThreadExchangeStreamCaptureMode)
UNSUPPORTED(cuStreamAddCallback)

// -- FTAR's kernel -----------------------------------------------------------------------------

// The words of ftruntime/ftar/device/flags.py. The test passes them to the compiler.
enum { IDLE = DEADLINE + 1, OVER };
enum { RECEIVED, OWN, SENT, KEPT, ELEMENTS };
enum { ARGUMENTS = 9, FLOATS_IN_UNIT = UNIT / sizeof(float), QUEUE_LENGTH = 64 };

// The arguments of reduce_bucket, and the number of the launch.
typedef struct {
  volatile long *queue, *flags;
  float *received, *sent, *own, *kept;
  long first, end, epoch;
  long number, blocks;
} Launch;

static volatile long launches_ended;

static void carry_out(const Launch* launch, volatile long* operation) {
  long at[ELEMENTS];
  for (int field = 0; field < ELEMENTS; field++) at[field] = operation[field] * FLOATS_IN_UNIT;
  for (long i = 0, elements = operation[ELEMENTS]; i < elements; i++) {
    float sum = 0;
    if (at[RECEIVED] >= 0) sum += launch->received[at[RECEIVED] + i];
    if (at[OWN] >= 0) sum += launch->own[at[OWN] + i];
    if (at[SENT] >= 0) launch->sent[at[SENT] + i] = sum;
    if (at[KEPT] >= 0) launch->kept[at[KEPT] + i] = sum;
  }
}

static int await_operation(const Launch* launch, long number) {
  volatile long* flags = launch->flags;
  long pulse = flags[PULSE];
  for (double since_s = seconds(); flags[ABORT] < launch->epoch && !lasting_error; usleep(200)) {
    if (flags[TAIL] > number) return 1;
    if (!flags[IDLE] && pulse != flags[PULSE]) pulse = flags[PULSE], since_s = seconds();
    if (seconds() - since_s < (flags[IDLE] ?: flags[DEADLINE]) / 1e9) continue;
    if (!flags[IDLE]) flags[EXPIRED] = launch->epoch;
    break;
  }
  return 0;
}

static void* reduce_bucket(void* argument) {
  Launch* launch = argument;
  while (launches_ended < launch->number - 1) usleep(100);
  long number = launch->flags[launch->flags[HEADS] > launch->flags[OVER] ? HEADS : OVER];
  for (; launch->first <= number && number < launch->end && await_operation(launch, number); number++) {
    carry_out(launch, launch->queue + number % QUEUE_LENGTH * FIELDS);
    __sync_synchronize();
    for (int block = 0; block < launch->blocks; block++) launch->flags[HEADS + block * LINE] = number + 1;
  }
  launches_ended = launch->number;
  advance_device();
  free(launch);
  return NULL;
}

// Inductor's static launcher calls this one.
int cuLaunchKernel(void* function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                   unsigned block_y, unsigned block_z, unsigned shared_bytes, void* stream) {
  return queue_kernel(stream, 0);
}

int cuLaunchKernelEx(void** config, char* function, long** arguments) {
  static long launches;
  if (strcmp(function, "reduce_bucket")) return queue_kernel(config[CONFIG_STREAM], 0);
  IN_CONTEXT();
  Launch* launch = malloc(sizeof(Launch));
  for (int i = 0; i < ARGUMENTS; i++) memcpy((long*)launch + i, arguments[i], sizeof(long));
  launch->number = ++launches;
  launch->blocks = *(unsigned*)config;
  marker_of(config[CONFIG_STREAM])->last = enqueue((Work){.counters = &launches_ended, .size = 1, .count = launches});
  pthread_t thread;
  return pthread_create(&thread, NULL, reduce_bucket, launch) || pthread_detach(thread);
}

int cuModuleLoadData(void** out) {
  REPORT("module loaded");
  return load_code() ?: new_marker(out);
}

int cuModuleLoad(void** out) { return cuModuleLoadData(out); }
STORES(cuModuleGetFunction, (char** out, void* module, char* name), *out = strdup(name))
STORES(cuFuncGetAttribute, (int* out, int attribute), *out = attribute == 0 ? 1024 : 0)  // 0: threads a block
SUCCEEDS(cuFuncSetAttribute) SUCCEEDS(cuFuncSetCacheConfig) SUCCEEDS(cuModuleUnload)
