// What torch's allocator calls with its settings expandable_segments and backend:cudaMallocAsync.
#include "stand_in.h"

// torch looks the driver's functions up by name, and insists on finding most of them.
static int unsupported(void) { return NOT_SUPPORTED; }

int cudaGetDriverEntryPointByVersion(const char* name, void** out, unsigned version, long flags, int* missing) {
  *out = dlsym(RTLD_DEFAULT, name);
  if (!*out && strncmp(name, "cuLogs", 6)) *out = unsupported;
  *missing = !*out;
  return SUCCESS;
}

// -- expandable segments: each page that is mapped is an allocation of its own ---------------------

int cuMemAddressReserve(char** out, size_t bytes) {
  *out = device_addresses(bytes);
  return SUCCESS;
}

// A handle is its number of bytes.
int cuMemCreate(long* out, size_t bytes) {
  *out = bytes;
  return reserve_gpu_bytes(bytes) ? SUCCESS : OUT_OF_MEMORY;
}

int cuMemRelease(long handle) {
  reserve_gpu_bytes(-handle);
  return SUCCESS;
}

int cuMemMap(char* address, size_t bytes) { return add_allocation((Allocation){address, bytes}); }

int cuMemUnmap(char* address, size_t bytes) {
  for (Allocation* page; bytes && (page = allocation_at(address)); page->bytes = 0)
    address += page->bytes, bytes -= page->bytes;
  return SUCCESS;
}

SUCCEEDS(cuMemSetAccess) SUCCEEDS(cuMemAddressFree)

// -- the stream-ordered pool, which belongs to no context and here never reuses memory --------------

int cudaMallocAsync(char** out, size_t bytes) {
  static char* next;
  static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
  pthread_mutex_lock(&lock);
  if (!next) add_allocation((Allocation){next = device_addresses(GPU_BYTES), GPU_BYTES, .is_pool = 1});
  *out = next;
  next += (bytes / 512 + 1) * 512;
  pthread_mutex_unlock(&lock);
  return SUCCESS;
}

int cudaDeviceGetDefaultMemPool(void** out) { return new_marker(out); }

int cudaMemPoolGetAttribute(void* pool, int attribute, long* out) {
  *out = 0;
  return SUCCESS;
}

SUCCEEDS(cudaFreeAsync) SUCCEEDS(cudaMemPoolSetAttribute) SUCCEEDS(cudaMemPoolTrimTo)
