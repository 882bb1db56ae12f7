// What torch calls of libcudart and libcublas.
#include "stand_in.h"

// -- devices ---------------------------------------------------------------------------------

int has_context[GPUS];
static __thread int current_device;

RETURNS(cudaGetDevice, current_device)
RETURNS(cudaDriverGetVersion, CUDA_VERSION)
RETURNS(cudaDeviceGetAttribute, 1024)

int cudaGetDeviceCount(int* out) {
  enum { NO_DEVICE = 100 };
  *out = *(getenv("CUDA_VISIBLE_DEVICES") ?: "all") ? GPUS : 0;
  return *out ? cuInit(0) : NO_DEVICE;
}

// From CUDA 12 on, choosing a device creates its context.
int cudaSetDevice(int index) {
  current_device = index;
  if (!has_context[index]++) REPORT("context on GPU %d", index);
  return SUCCESS;
}

// `words` is a cudaDeviceProp of CUDA 13. Limits that nothing here depends on get a round number.
int cudaGetDeviceProperties(int* words, int index) {
  enum { FIRST_LIMIT = 72, MEMORY_HIGH_WORD = 73, WARP_SIZE = 77, MAJOR = 90, MINOR = 91, LIMITS_END = 180 };
  strcpy((char*)words, "stand-in");
  for (int word = FIRST_LIMIT; word < LIMITS_END; word++) words[word] = word < 100 ? 1024 : 2048;
  words[MEMORY_HIGH_WORD] = GPU_BYTES >> 32;
  words[WARP_SIZE] = 32;
  words[MAJOR] = 9;
  words[MINOR] = 0;
  return SUCCESS;
}

// -- blocked calls and sticky errors -----------------------------------------------------------

int PyGILState_Check(void) __attribute__((weak));
volatile int lasting_error, blockers;

double seconds(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

int await_context(const char* call) {
  for (int waited_ms = 0; blockers && !lasting_error; usleep(2000))
    if ((waited_ms += 2) == 1000 && PyGILState_Check()) REPORT("%s is blocked with the interpreter's lock", call);
  return lasting_error;
}

// Tests call the next two. An `xid` other than 0 reaches nvml.c through the file that STAND_IN_XIDS names.
void block_driver(int milliseconds) {
  __sync_fetch_and_add(&blockers, 1);
  usleep(1000 * milliseconds);
  __sync_fetch_and_sub(&blockers, 1);
}

void break_gpu(int error, int xid) {
  if (xid) {
    FILE* log = fopen(getenv("STAND_IN_XIDS"), "a");
    fprintf(log, "%d %d\n", atoi(getenv("LOCAL_RANK")), xid);
    fclose(log);
  }
  lasting_error = error;
}

// -- memory ----------------------------------------------------------------------------------

#define FIRST_ADDRESS (1UL << 44)
#define PAGE_BYTES (2UL << 20)
static Allocation allocations[4096];
static int allocation_count;

static int is_on_device(const void* address) { return (uintptr_t)address / FIRST_ADDRESS == 1; }

Allocation* allocation_at(const char* address) {
  for (Allocation* one = allocations; one < allocations + allocation_count; one++)
    if (one->address <= address && address < one->address + one->bytes) return one;
  return NULL;
}

static long used_bytes;
static long total_bytes(void) { return getenv("STAND_IN_GPU_MIB") ? atol(getenv("STAND_IN_GPU_MIB")) << 20 : GPU_BYTES; }

int reserve_gpu_bytes(long bytes) {
  if (__sync_add_and_fetch(&used_bytes, bytes) <= total_bytes() || bytes < 0) return 1;
  __sync_sub_and_fetch(&used_bytes, bytes);
  return 0;
}

static int await_kernels(int blocks_all) {
  __sync_fetch_and_add(&blockers, blocks_all);
  cudaDeviceSynchronize();
  __sync_fetch_and_sub(&blockers, blocks_all);
  return lasting_error;
}

int cudaFreeHost(void* address) {
  double began_s = seconds();
  if (address && !getenv("STAND_IN_FREE_RETURNS")) await_kernels(!!getenv("STAND_IN_FREE_BLOCKS_ALL"));
  if (seconds() - began_s > 1) REPORT("freeing waited %.1f s for a kernel", seconds() - began_s);
  return SUCCESS;
}

int cudaFree(char* address) {
  cudaFreeHost(address);
  Allocation* freed = allocation_at(address);
  if (freed) reserve_gpu_bytes(-freed->bytes);
  return SUCCESS;
}

char* device_addresses(size_t bytes) {
  static uintptr_t next = FIRST_ADDRESS;
  return (char*)__sync_fetch_and_add(&next, (bytes / PAGE_BYTES + 1) * PAGE_BYTES);
}

int add_allocation(Allocation added) {
  allocations[__sync_fetch_and_add(&allocation_count, 1)] = added;
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE;
  return mmap(added.address, added.bytes, PROT_READ | PROT_WRITE, flags, -1, 0) == MAP_FAILED;
}

int cudaMalloc(void** out, size_t bytes) {
  if (!reserve_gpu_bytes(bytes)) return OUT_OF_MEMORY;
  return add_allocation((Allocation){*out = device_addresses(bytes), bytes});
}

// Pinned memory has addresses of its own too.
static int is_pinned(const void* address) { return (uintptr_t)address / FIRST_ADDRESS == 2; }

int cudaHostAlloc(void** out, size_t bytes) {
  static uintptr_t next = 2 * FIRST_ADDRESS;
  *out = (void*)__sync_fetch_and_add(&next, (bytes / 4096 + 1) * 4096);
  return mmap(*out, bytes + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == MAP_FAILED;
}

int cudaMemGetInfo(size_t* free, size_t* total) {
  *total = total_bytes();
  *free = *total - used_bytes;
  return SUCCESS;
}

static Allocation garbage;

static void note_garbage(const Work* work) { garbage = (Allocation){work->target, work->bytes}; }

// Tests call it. It queues a kernel after which that memory reads as NaNs.
void write_garbage(char* target, size_t bytes) {
  Marker* stream = marker_of(NULL);
  stream->last = enqueue((Work){{stream->last}, .write = note_garbage, .target = target, .bytes = bytes});
}

static void read_device(const Work* copy) {
  int is_garbage = garbage.address <= copy->source && copy->source < garbage.address + garbage.bytes;
  memset(copy->target, is_garbage ? 0xFF : 0, copy->bytes);
}

int cudaMemcpyAsync(char* target, char* source, size_t bytes, int kind, void* stream) {
  IN_CONTEXT();
  if (getenv("STAND_IN_VALUES") || !(is_on_device(target) || is_on_device(source))) {
    memmove(target, source, bytes);
  } else if (!is_on_device(target)) {
    Marker* marker = marker_of(stream);
    Work* copy = enqueue((Work){{marker->last}, .write = read_device, .target = target, .source = source, .bytes = bytes});
    marker->last = copy;
    if (!is_pinned(target)) return await_work(copy);
  }
  return SUCCESS;
}

int cudaPointerGetAttributes(int* type_and_device, const void* address) {
  type_and_device[0] = is_on_device(address) ? 2 : 0;
  type_and_device[1] = current_device;
  return SUCCESS;
}

SUCCEEDS(cudaMemsetAsync)

// -- streams and events ------------------------------------------------------------------------

Marker* marker_of(void* stream) {
  static Marker default_streams[GPUS];
  static __thread Marker of_thread;
  if ((uintptr_t)stream == 2) return &of_thread;
  return (uintptr_t)stream < 2 ? &default_streams[current_device] : stream;
}

int new_marker(void** out) {
  *out = calloc(1, sizeof(Marker));
  return SUCCESS;
}

int cudaEventSynchronize(Marker* event) {
  stand_in_usage.waits++;
  return await_work(event->last);
}

int cudaEventQuery(Marker* event) {
  IN_CONTEXT();
  return has_ended(event->last) ? SUCCESS : NOT_READY;
}

int cudaEventRecord(Marker* event, void* stream) {
  IN_CONTEXT();
  *event = (Marker){marker_of(stream)->last, seconds()};
  return SUCCESS;
}

int cudaStreamWaitEvent(void* stream, Marker* event) {
  IN_CONTEXT();
  Marker* waiting = marker_of(stream);
  if (!has_ended(event->last)) waiting->last = enqueue((Work){{waiting->last, event->last}});
  return SUCCESS;
}

int cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return SUCCESS;
}

// One stream at a time can be captured. The replay of its graph counts as one kernel.
static void* captured;
static long capture_id;

int cudaStreamBeginCapture(void* stream) {
  captured = stream;
  capture_id++;
  return SUCCESS;
}

int cudaStreamEndCapture(void* stream, void** graph) {
  captured = 0;
  return new_marker(graph);
}

int cudaStreamIsCapturing(void* stream, int* status) {
  *status = captured && stream == captured;
  return SUCCESS;
}

int cudaStreamGetCaptureInfo(void* stream, int* status, long* id) {
  if (id) *id = capture_id;
  return cudaStreamIsCapturing(stream, status);
}

int cudaGraphGetNodes(void* graph, void* nodes, size_t* count) {
  *count = 1;
  return SUCCESS;
}

int cudaGraphLaunch(void* graph, void* stream) { return queue_kernel(stream, 0); }
int cudaGraphInstantiateWithFlags(void** out) { return new_marker(out); }
int cudaGraphDestroy() { return SUCCESS; }
int cudaGraphExecDestroy() { return SUCCESS; }

int cudaStreamCreateWithPriority(void** out) { return new_marker(out); }
int cudaEventCreate(void** out) { return new_marker(out); }
int cudaEventCreateWithFlags(void** out) { return new_marker(out); }
int cudaEventRecordWithFlags(Marker* event, void* stream) { return cudaEventRecord(event, stream); }
int cudaStreamQuery(void* stream) { return cudaEventQuery(marker_of(stream)); }
int cudaStreamSynchronize(void* stream) { return cudaEventSynchronize(marker_of(stream)); }
int cudaEventDestroy() { return lasting_error; }
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)

// -- torch's kernels, which do nothing -----------------------------------------------------------

int cudaFuncGetAttributes(int* words) {
  enum { MAX_THREADS = 6, PTX_VERSION = 8, BINARY_VERSION = 9 };
  words[MAX_THREADS] = 1024;
  words[PTX_VERSION] = words[BINARY_VERSION] = 90;
  return SUCCESS;
}

RETURNS(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, 1)

int load_code(void) {
  double began_s = seconds();
  await_kernels(1);
  if (seconds() - began_s > 1) REPORT("loading waited %.1f s for a kernel", seconds() - began_s);
  return lasting_error;
}

static int load_and_queue(void* kernel, void* stream) {
  static void* used[4096];
  static int count;
  IN_CONTEXT();
  for (int i = 0; i < count; i++)
    if (used[i] == kernel) return queue_kernel(stream, 0);
  used[__sync_fetch_and_add(&count, 1)] = kernel;
  if (strcmp(getenv("CUDA_MODULE_LOADING") ?: "", "EAGER")) load_code();
  return queue_kernel(stream, 0);
}

int __cudaGetKernel(void** out, void* kernel) {
  *out = kernel;
  return SUCCESS;
}

typedef struct {
  unsigned x, y, z;
} Dimensions;
static __thread void *launch_stream, *blas_stream;

int __cudaPushCallConfiguration(Dimensions grid, Dimensions block, size_t shared_bytes, void* stream) {
  launch_stream = stream;
  return SUCCESS;
}

int cudaLaunchKernel(void* kernel) { return load_and_queue(kernel, launch_stream); }
int __cudaLaunchKernel(void* kernel) { return cudaLaunchKernel(kernel); }
int cudaLaunchKernelExC(void** config, void* kernel) { return load_and_queue(kernel, config[CONFIG_STREAM]); }
int cudaGetLastError() { return lasting_error; }
int cudaPeekAtLastError() { return lasting_error; }
SUCCEEDS(cudaFuncSetAttribute) SUCCEEDS(__cudaPopCallConfiguration)

// -- cuBLAS, which computes nothing either ----------------------------------------------------------

int cublasCreate_v2(void** out) { return new_marker(out); }

int cublasSetStream_v2(void* handle, void* stream) {
  blas_stream = stream;
  return SUCCESS;
}

int cublasGetMathMode(void* handle, int* mode) {
  *mode = 0;
  return SUCCESS;
}

int cublasGemmEx(void* handle, int transposes_a, int transposes_b, int m, int n, int k) {
  queue_kernel(blas_stream, 2. * m * n * k * stand_in_pace.flop_s);
  return SUCCESS;
}

int cublasSgemm_v2() __attribute__((alias("cublasGemmEx")));
int cublasDgemm_v2() __attribute__((alias("cublasGemmEx")));
SUCCEEDS(cublasDestroy_v2) SUCCEEDS(cublasSetWorkspace_v2) SUCCEEDS(cublasSetMathMode)
