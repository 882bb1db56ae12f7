// A stand-in for libcudart, libcuda and libnccl, which the tests preload under a CUDA build of torch.
//
// Device memory is host memory at addresses of its own, and copies to the host read it as zeros. NCCL's work
// ends when the streams of all its ranks have reached it, and a thread carries out FTAR's kernel. Other kernels
// compute nothing, and take the time of `stand_in_pace`. Each fact that a test looks for is printed as
// "stand-in PID: ...".
//
// Launch queue: a stream holds 1,024 kernels, and the next launch waits. With STAND_IN_LAUNCH_BLOCKS_ALL, other
// threads' calls wait behind it.
// Broken driver: with STAND_IN_INIT_ERROR, CUDA fails to start with that code, and NVML still shows the GPUs.
// Lazy loading: a kernel's first launch waits until no kernel runs, and other threads' calls wait behind it.
// Freeing memory waits until no kernel runs. With STAND_IN_FREE_BLOCKS_ALL, other threads' calls wait behind it.
// With STAND_IN_FREE_RETURNS it does not wait, for tests whose threads stand for processes.
// Sticky errors: after break_gpu, all calls for streams, events and launches return its error.
// Values: with STAND_IN_VALUES, copies move their bytes and NCCL's all-reduce adds.
// Finite memory: a process has STAND_IN_GPU_MIB of it, which allocations and communicators share.
// Slow connections: with STAND_IN_CONNECT_MS, a nonblocking communicator is "in progress" for so long, and until
// all members have come. The same holds in its first all-reduce.
// Dead NICs: while the file "dead-nic-X" exists, NCCL fails between the host X, a single letter, and others.
#pragma once
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { SUCCESS = 0, INVALID_VALUE = 1, OUT_OF_MEMORY = 2, NOT_INITIALIZED = 3 };
enum { NOT_FOUND = 500, NOT_READY = 600, NOT_SUPPORTED = 801 };
enum { GPUS = 8, CUDA_VERSION = 13000, LAUNCH_QUEUE = 1024, ARRIVALS = 256 };
enum { CONFIG_STREAM = 4 };  // the word of a launch's configuration that holds its stream
#define GPU_BYTES (80UL << 30)

#define SUCCEEDS(name) int name() { return SUCCESS; }
#define UNSUPPORTED(name) int name() { return NOT_SUPPORTED; }
#define RETURNS(name, value) int name(int* out) { *out = (value); return SUCCESS; }
#define ONCE(statement) { static int done; if (!done++) statement; }
#define REPORT(text, ...) fprintf(stderr, "stand-in %d: " text "\n", getpid(), ##__VA_ARGS__)

#define IN_CONTEXT() if (await_context(__func__)) return lasting_error

// It begins when the work in `after` is done, and then adds 1 to `*own`. It is done `lasts_s` after all
// `counters` have reached that value, or `count` if it has no counter of its own. Then it calls `write`.
typedef struct Work {
  struct Work *after[2], *next;
  volatile long *own, *counters;
  long size, count;
  volatile int *aborted, has_begun, is_done;
  struct Sum* sum;
  double queued_s, lasts_s;
  volatile double end_s;                // 0 until it is known
  volatile double (*arrivals_s)[GPUS];  // when each of the counters reached its latest values
  void (*write)(const struct Work*);
  char *target, *source;
  size_t bytes;
} Work;

// A stream or an event.
typedef struct {
  Work* volatile last;
  double recorded_s;
  Work** launches;  // a stream's latest kernels
  long launch_count;
} Marker;

// The seconds of any kernel, of each operation of a matmul, and of each byte of a collective. A script sets them.
typedef struct {
  double kernel_s, flop_s, byte_s;
} Pace;

// `waits` counts the calls that synchronise a stream or an event.
typedef struct {
  long launches, waits, collectives;
} Usage;

// The counters lie in a file that all ranks map. Collectives of another kind or size do not match.
enum { KINDS = 251, SPLITS = 64 };
typedef struct {
  struct {
    volatile long collectives[KINDS][GPUS], messages[GPUS][GPUS][2], arrivals[3];
    volatile char hosts[GPUS];
    volatile struct { int color, key, has_come; } splits[SPLITS][GPUS];
    volatile double arrivals_s[KINDS][ARRIVALS][GPUS];
  }* counters;
  int rank, size;
  volatile int aborted, is_freed;
  char file[128];
  long sums, splits;
  int phase;  // the last one that it has begun to connect, or 0 if connections take no time
  double connected_s;
} Communicator;

typedef struct {
  char* address;
  size_t bytes;
  int is_pool;  // of cudaMallocAsync
} Allocation;

extern int has_context[GPUS];
extern volatile int lasting_error, blockers;
extern Pace stand_in_pace;
extern Usage stand_in_usage;
double seconds(void);
int await_context(const char* call);
int load_code(void);
int reserve_gpu_bytes(long bytes);
char host_letter(void);
Work* enqueue(Work work);
void advance_device(void);
int has_ended(const Work* work);
int await_work(const Work* work);
int queue_kernel(void* stream, double lasts_s);
int cudaDeviceSynchronize(void);
int communicate(Communicator* communicator, Work work, int own, void* stream);
void offer_addends(struct Sum* sum);
void add_up(struct Sum* sum);
int cudaEventRecord(Marker* event, void* stream);
int cudaEventQuery(Marker* event);
Marker* marker_of(void* stream);
int new_marker(void** out);
Allocation* allocation_at(const char* address);
char* device_addresses(size_t bytes);
int add_allocation(Allocation allocation);
int cudaFree(char* address);
int cuInit(unsigned flags);
int cudaMalloc(void** out, size_t bytes);
