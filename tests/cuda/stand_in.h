// A stand-in for libcudart, libcuda and libnccl, which the tests preload under a CUDA build of torch.
//
// Device memory is host memory at addresses of its own, and copies to the host read it as zeros. Only two kinds
// of work take time: a collective, which ends when all ranks have called it, and FTAR's kernel, which a thread
// carries out. Each fact that a test looks for is printed as "stand-in PID: ...".
#pragma once
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { SUCCESS = 0, INVALID_VALUE = 1, NOT_INITIALIZED = 3, NOT_FOUND = 500, NOT_READY = 600, NOT_SUPPORTED = 801 };
enum { GPUS = 8, CUDA_VERSION = 13000 };
#define GPU_BYTES (80UL << 30)

#define SUCCEEDS(name) int name() { return SUCCESS; }
#define UNSUPPORTED(name) int name() { return NOT_SUPPORTED; }
#define RETURNS(name, value) int name(int* out) { *out = (value); return SUCCESS; }
#define ONCE(statement) { static int done; if (!done++) statement; }
#define REPORT(text, ...) fprintf(stderr, "stand-in %d: " text "\n", getpid(), ##__VA_ARGS__)

// One counter of finished operations for each rank of a communicator. FTAR's kernels have one of their own.
typedef struct {
  volatile long* counts;
  int rank, size;
  volatile int aborted;
} Counters;

// A stream or an event. It is complete when all counters have reached `count`.
typedef struct {
  Counters* counters;
  long count;
} Marker;

typedef struct {
  char* address;
  size_t bytes;
} Allocation;

extern int has_context[GPUS];
Marker* marker_of(void* stream);
int new_marker(void** out);
Allocation* allocation_at(const char* address);
int cuInit(unsigned flags);
int cudaMalloc(void** out, size_t bytes);
