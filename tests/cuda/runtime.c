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
static volatile int blockers;
volatile int lasting_error;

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

int cudaFree(char* address) {
  Allocation* freed = allocation_at(address);
  if (freed) reserve_gpu_bytes(-freed->bytes);
  return SUCCESS;
}

int cudaMalloc(void** out, size_t bytes) {
  enum { OUT_OF_MEMORY = 2 };
  if (!reserve_gpu_bytes(bytes)) return OUT_OF_MEMORY;
  static uintptr_t next = FIRST_ADDRESS;
  *out = (void*)__sync_fetch_and_add(&next, (bytes / PAGE_BYTES + 1) * PAGE_BYTES);
  allocations[__sync_fetch_and_add(&allocation_count, 1)] = (Allocation){*out, bytes};
  return mmap(*out, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == MAP_FAILED;
}

int cudaHostAlloc(void** out, size_t bytes) { return posix_memalign(out, 4096, bytes); }

int cudaMemGetInfo(size_t* free, size_t* total) {
  *total = total_bytes();
  *free = *total - used_bytes;
  return SUCCESS;
}

int cudaMemcpyAsync(void* target, const void* source, size_t bytes) {
  IN_CONTEXT();
  int has_values = !!getenv("STAND_IN_VALUES");
  if (is_on_device(target) && !has_values) return SUCCESS;
  if (is_on_device(source) && !has_values)
    memset(target, 0, bytes);
  else
    memmove(target, source, bytes);
  return SUCCESS;
}

int cudaPointerGetAttributes(int* type_and_device, const void* address) {
  type_and_device[0] = is_on_device(address) ? 2 : 0;
  type_and_device[1] = current_device;
  return SUCCESS;
}

SUCCEEDS(cudaMemsetAsync) SUCCEEDS(cudaFreeHost)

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

static pthread_mutex_t queue_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t queue_has_work = PTHREAD_COND_INITIALIZER;
static Work* volatile unfinished;

static int is_complete(const Work* work) { return !work || work->is_done; }

static void advance(void) {
  for (Work *volatile* link = &unfinished, *work; (work = *link);) {
    if (!work->has_begun && is_complete(work->after[0]) && is_complete(work->after[1])) {
      if (work->sum) offer_addends(work->sum);
      if (work->own) work->count = ++*work->own;
      work->has_begun = 1;
    }
    int is_done = work->has_begun;
    for (int i = 0; i < work->size; i++) is_done &= work->counters[i] >= work->count;
    if (is_done && work->sum && !*work->aborted) add_up(work->sum);
    if ((work->is_done = is_done || (work->aborted && *work->aborted)))
      *link = work->next;
    else
      link = &work->next;
  }
}

static void* run_queue(void* unused) {
  for (; !lasting_error; usleep(2000)) {
    pthread_mutex_lock(&queue_lock);
    while (!unfinished) pthread_cond_wait(&queue_has_work, &queue_lock);
    advance();
    pthread_mutex_unlock(&queue_lock);
  }
  return NULL;
}

Work* enqueue(Work work) {
  Work *added = memcpy(malloc(sizeof work), &work, sizeof work), *volatile* link = &unfinished;
  pthread_t thread;
  pthread_mutex_lock(&queue_lock);
  ONCE(pthread_create(&thread, NULL, run_queue, NULL));
  while (*link) link = &(*link)->next;
  *link = added;
  advance();
  pthread_cond_signal(&queue_has_work);
  pthread_mutex_unlock(&queue_lock);
  return added;
}

int cudaDeviceSynchronize(void) {
  while (unfinished && !lasting_error) usleep(2000);
  return lasting_error;
}

int cudaEventSynchronize(Marker* event) {
  for (Work* awaited = event->last; !is_complete(awaited) && !lasting_error;) usleep(2000);
  return lasting_error;
}

int cudaEventQuery(Marker* event) {
  IN_CONTEXT();
  return is_complete(event->last) ? SUCCESS : NOT_READY;
}

int cudaEventRecord(Marker* event, void* stream) {
  IN_CONTEXT();
  *event = *marker_of(stream);
  return SUCCESS;
}

int cudaStreamWaitEvent(void* stream, Marker* event) {
  IN_CONTEXT();
  Marker* waiting = marker_of(stream);
  if (!is_complete(event->last)) waiting->last = enqueue((Work){{waiting->last, event->last}});
  return SUCCESS;
}

int cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return SUCCESS;
}

int cudaStreamIsCapturing(void* stream, int* status) {
  *status = 0;
  return SUCCESS;
}

int cudaStreamGetCaptureInfo(void* stream, int* status) { return cudaStreamIsCapturing(stream, status); }
int cudaStreamCreateWithPriority(void** out) { return new_marker(out); }
int cudaEventCreate(void** out) { return new_marker(out); }
RETURNS(cudaEventElapsedTime, 0)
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
  __sync_fetch_and_add(&blockers, 1);
  cudaDeviceSynchronize();
  __sync_fetch_and_sub(&blockers, 1);
  if (seconds() - began_s > 1) REPORT("loading waited %.1f s for a kernel", seconds() - began_s);
  return lasting_error;
}

int cudaLaunchKernel(void* kernel) {
  static void* used[4096];
  static int count;
  IN_CONTEXT();
  for (int i = 0; i < count; i++)
    if (used[i] == kernel) return SUCCESS;
  used[__sync_fetch_and_add(&count, 1)] = kernel;
  return strcmp(getenv("CUDA_MODULE_LOADING") ?: "", "EAGER") ? load_code() : SUCCESS;
}

int __cudaGetKernel(void** out, void* kernel) {
  *out = kernel;
  return SUCCESS;
}

int __cudaLaunchKernel(void* kernel) { return cudaLaunchKernel(kernel); }
int cudaLaunchKernelExC(void* config, void* kernel) { return cudaLaunchKernel(kernel); }
int cudaGetLastError() { return lasting_error; }
int cudaPeekAtLastError() { return lasting_error; }
SUCCEEDS(cudaFuncSetAttribute) SUCCEEDS(__cudaPushCallConfiguration) SUCCEEDS(__cudaPopCallConfiguration)

// -- cuBLAS, for matmuls without a bias; it computes nothing either ---------------------------------

int cublasCreate_v2(void** out) { return new_marker(out); }
SUCCEEDS(cublasDestroy_v2) SUCCEEDS(cublasSetStream_v2) SUCCEEDS(cublasSetWorkspace_v2) SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSgemm_v2) SUCCEEDS(cublasDgemm_v2) SUCCEEDS(cublasGemmEx)
