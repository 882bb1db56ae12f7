// The events of libnvidia-ml. They are the lines that break_gpu appends to the file that STAND_IN_XIDS names.
#include "stand_in.h"

enum { NVML_NOT_SUPPORTED = 3, NVML_TIMEOUT = 10, XID_EVENT = 8 };

typedef struct {
  FILE* log;
  long handle;  // the GPU's index plus 1
} EventSet;

SUCCEEDS(nvmlInit) SUCCEEDS(nvmlInitWithFlags) SUCCEEDS(nvmlShutdown)

// torch's allocator needs these to exist, if it has expandable segments.
SUCCEEDS(nvmlInit_v2) SUCCEEDS(nvmlDeviceGetHandleByPciBusId_v2) UNSUPPORTED(nvmlDeviceGetGpuFabricInfoV)
UNSUPPORTED(nvmlDeviceGetNvLinkRemoteDeviceType) UNSUPPORTED(nvmlDeviceGetNvLinkRemotePciInfo_v2)
UNSUPPORTED(nvmlDeviceGetComputeRunningProcesses) UNSUPPORTED(nvmlSystemGetCudaDriverVersion_v2)

RETURNS(nvmlDeviceGetCount_v2, GPUS)
const char* nvmlErrorString() { return "stand-in"; }

int nvmlDeviceGetHandleByIndex_v2(unsigned index, long* out) {
  *out = index + 1;
  return SUCCESS;
}

int nvmlEventSetCreate(EventSet** out) {
  if (!getenv("STAND_IN_XIDS")) return NVML_NOT_SUPPORTED;
  *out = calloc(1, sizeof(EventSet));
  (*out)->log = fopen(getenv("STAND_IN_XIDS"), "a+");
  return fseek((*out)->log, 0, SEEK_END);
}

int nvmlDeviceRegisterEvents(long handle, long types, EventSet* set) {
  if (types & XID_EVENT) set->handle = handle;
  return SUCCESS;
}

int nvmlEventSetWait_v2(EventSet* set, long* event, unsigned timeout_ms) {
  for (unsigned waited_ms = 0; waited_ms < timeout_ms; waited_ms += 10, usleep(10000)) {
    clearerr(set->log);
    for (long index, xid; fscanf(set->log, "%ld %ld", &index, &xid) == 2;) {
      if (index + 1 != set->handle) continue;
      event[0] = set->handle, event[1] = XID_EVENT, event[2] = xid;
      return SUCCESS;
    }
  }
  return NVML_TIMEOUT;
}

int nvmlEventSetFree(EventSet* set) { return fclose(set->log); }
