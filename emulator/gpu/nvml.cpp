// The queries of NVIDIA's management library that training programs make, answered for mock GPUs.
// management.py describes the GPUs in MOCK_NVML_GPUS. For any other function, pynvml reports "Function Not Found".
#include <cstdio>
#include <cstdlib>

namespace {
enum Status { SUCCESS = 0, INVALID_ARGUMENT = 2, DRIVER_NOT_LOADED = 9 };
using Bytes = unsigned long long;
using Handle = unsigned long;  // the GPU's index plus one

unsigned count;
Bytes total;
int major, minor;
char name[96], driver[32];
Bytes (*used_bytes)(unsigned);

Bytes used(Handle gpu) { return used_bytes ? used_bytes(gpu - 1) : 0; }
int text(char* target, unsigned length, const char* source) { return snprintf(target, length, "%s", source), SUCCESS; }
}  // namespace

extern "C" {
void mock_set_used_bytes(decltype(used_bytes) callback) { used_bytes = callback; }

int nvmlInitWithFlags(unsigned) {
  const char* gpus = getenv("MOCK_NVML_GPUS");
  bool read = gpus && sscanf(gpus, "%u %llu %d %d %31s %95[^\n]", &count, &total, &major, &minor, driver, name) == 6;
  return read ? SUCCESS : DRIVER_NOT_LOADED;
}
int nvmlInit() { return nvmlInitWithFlags(0); }
int nvmlInit_v2() { return nvmlInitWithFlags(0); }
int nvmlShutdown() { return SUCCESS; }
const char* nvmlErrorString(int) { return "mock GPUs cannot answer this query"; }
int nvmlSystemGetDriverVersion(char* target, unsigned length) { return text(target, length, driver); }
int nvmlSystemGetCudaDriverVersion(int* version) { return *version = 13000, SUCCESS; }
int nvmlSystemGetCudaDriverVersion_v2(int* version) { return nvmlSystemGetCudaDriverVersion(version); }

int nvmlDeviceGetCount_v2(unsigned* result) { return *result = count, SUCCESS; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, Handle* gpu) {
  return *gpu = index + 1, index < count ? SUCCESS : INVALID_ARGUMENT;
}
int nvmlDeviceGetIndex(Handle gpu, unsigned* index) { return *index = gpu - 1, SUCCESS; }
int nvmlDeviceGetName(Handle, char* target, unsigned length) { return text(target, length, name); }
int nvmlDeviceGetUUID(Handle gpu, char* target, unsigned length) {
  return snprintf(target, length, "GPU-00000000-0000-0000-0000-%012lx", gpu - 1), SUCCESS;
}
int nvmlDeviceGetCudaComputeCapability(Handle, int* first, int* second) {
  return *first = major, *second = minor, SUCCESS;
}

int nvmlDeviceGetMemoryInfo(Handle gpu, Bytes* memory) {  // total, free, used
  return memory[0] = total, memory[2] = used(gpu), memory[1] = total - memory[2], SUCCESS;
}
int nvmlDeviceGetMemoryInfo_v2(Handle gpu, Bytes* memory) {  // version, total, reserved, free, used
  return memory[1] = total, memory[2] = 0, memory[4] = used(gpu), memory[3] = total - memory[4], SUCCESS;
}
int nvmlDeviceGetComputeRunningProcesses_v3(Handle, unsigned* found, void*) { return *found = 0, SUCCESS; }

// Sensors read zero, so that a program that logs them runs.
int nvmlDeviceGetUtilizationRates(Handle, unsigned* rates) { return rates[0] = rates[1] = 0, SUCCESS; }
int nvmlDeviceGetTemperature(Handle, int, unsigned* degrees) { return *degrees = 0, SUCCESS; }
int nvmlDeviceGetPowerUsage(Handle, unsigned* milliwatts) { return *milliwatts = 0, SUCCESS; }
int nvmlDeviceGetClockInfo(Handle, int, unsigned* megahertz) { return *megahertz = 0, SUCCESS; }
}
