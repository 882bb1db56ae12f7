// What torch calls of libcudart.
#include "stand_in.h"

// -- devices ---------------------------------------------------------------------------------

int has_context[GPUS];
static __thread int current_device;

RETURNS(cudaGetDevice, current_device)
RETURNS(cudaDriverGetVersion, CUDA_VERSION)
RETURNS(cudaDeviceGetAttribute, 1024)

int cudaGetDeviceCount(int* out) {
  *out = GPUS;
  return cuInit(0);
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

int cudaMalloc(void** out, size_t bytes) {
  static uintptr_t next = FIRST_ADDRESS;
  *out = (void*)__sync_fetch_and_add(&next, (bytes / PAGE_BYTES + 1) * PAGE_BYTES);
  allocations[__sync_fetch_and_add(&allocation_count, 1)] = (Allocation){*out, bytes};
  return mmap(*out, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == MAP_FAILED;
}

int cudaHostAlloc(void** out, size_t bytes) { return posix_memalign(out, 4096, bytes); }

int cudaMemGetInfo(size_t* free, size_t* total) {
  *free = *total = GPU_BYTES;
  return SUCCESS;
}

int cudaMemcpyAsync(void* target, const void* source, size_t bytes) {
  if (is_on_device(target)) return SUCCESS;
  if (is_on_device(source))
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

SUCCEEDS(cudaMemsetAsync) SUCCEEDS(cudaFree) SUCCEEDS(cudaFreeHost)

// -- streams and events ------------------------------------------------------------------------

Marker* marker_of(void* stream) {
  static Marker default_streams[GPUS];
  return (uintptr_t)stream < 3 ? &default_streams[current_device] : stream;
}

int new_marker(void** out) {
  *out = calloc(1, sizeof(Marker));
  return SUCCESS;
}

static int is_complete(Marker marker) {
  if (!marker.counters || marker.counters->aborted) return 1;
  for (int rank = 0; rank < marker.counters->size; rank++)
    if (marker.counters->counts[rank] < marker.count) return 0;
  return 1;
}

int cudaEventSynchronize(Marker* event) {
  for (Marker awaited = *event; !is_complete(awaited);) usleep(200);
  return SUCCESS;
}

int cudaEventRecord(Marker* event, void* stream) {
  *event = *marker_of(stream);
  return SUCCESS;
}

int cudaStreamWaitEvent(void* stream, Marker* event) {
  if (!is_complete(*event)) *marker_of(stream) = *event;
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
int cudaEventQuery(Marker* event) { return is_complete(*event) ? SUCCESS : NOT_READY; }
int cudaStreamQuery(void* stream) { return cudaEventQuery(marker_of(stream)); }
int cudaStreamSynchronize(void* stream) { return cudaEventSynchronize(marker_of(stream)); }
SUCCEEDS(cudaEventDestroy) SUCCEEDS(cudaDeviceSynchronize) SUCCEEDS(cudaThreadExchangeStreamCaptureMode)

// -- torch's kernels, which do nothing -----------------------------------------------------------

int cudaFuncGetAttributes(int* words) {
  enum { MAX_THREADS = 6, PTX_VERSION = 8, BINARY_VERSION = 9 };
  words[MAX_THREADS] = 1024;
  words[PTX_VERSION] = words[BINARY_VERSION] = 90;
  return SUCCESS;
}

RETURNS(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, 1)
SUCCEEDS(cudaGetLastError) SUCCEEDS(cudaPeekAtLastError) SUCCEEDS(cudaFuncSetAttribute)
SUCCEEDS(cudaLaunchKernel) SUCCEEDS(cudaLaunchKernelExC) SUCCEEDS(__cudaLaunchKernel) SUCCEEDS(__cudaGetKernel)
SUCCEEDS(__cudaPushCallConfiguration) SUCCEEDS(__cudaPopCallConfiguration)
