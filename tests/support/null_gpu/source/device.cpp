// What the devices say about themselves, their kernels, streams and graphs.
#include <dlfcn.h>

#include "null_gpu.h"

constexpr int GPUS = 8, DRIVER_VERSION = 13000;

// An H100's, but for the architecture and its shared memory.
static int attribute(int which) {
  int sm = architecture();
  int shared_kib = sm == 90 || sm == 100 ? 227 : sm == 80 ? 163 : 99;
  switch (which) {
    case cudaDevAttrMaxThreadsPerBlock:
    case cudaDevAttrMaxBlockDimX:
    case cudaDevAttrMaxBlockDimY: return 1024;
    case cudaDevAttrMaxBlockDimZ: return 64;
    case cudaDevAttrMaxGridDimX: return 2147483647;
    case cudaDevAttrMaxGridDimY:
    case cudaDevAttrMaxGridDimZ: return 65535;
    case cudaDevAttrWarpSize: return 32;
    case cudaDevAttrMaxRegistersPerBlock:
    case cudaDevAttrMaxRegistersPerMultiprocessor: return 65536;
    case cudaDevAttrClockRate:
    case cudaDevAttrMemoryClockRate: return 2000000;
    case cudaDevAttrMultiProcessorCount: return 132;
    case cudaDevAttrGlobalMemoryBusWidth: return 5120;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return 2048;
    case cudaDevAttrComputeCapabilityMajor: return sm / 10;
    case cudaDevAttrComputeCapabilityMinor: return sm % 10;
    case cudaDevAttrMaxSharedMemoryPerBlock: return 48 << 10;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return shared_kib << 10;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return (shared_kib + 1) << 10;
    case 102: return 1;  // CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED
    default: return 0;
  }
}

API int cudaDeviceGetAttribute(int *value, int which) { return answer(value, attribute(which)); }
API int cuDeviceGetAttribute(int *value, int which) { return answer(value, attribute(which)); }

API int cudaGetDeviceProperties(cudaDeviceProp *device) {
  *device = {"null"};
  device->totalGlobalMem = capacity();
  device->l2CacheSize = 50 * MIB;
  device->maxBlocksPerMultiProcessor = 32;
  for (int axis = 0; axis < 3; axis++) {
    device->maxThreadsDim[axis] = attribute(cudaDevAttrMaxBlockDimX + axis);
    device->maxGridSize[axis] = attribute(cudaDevAttrMaxGridDimX + axis);
  }
  device->major = attribute(cudaDevAttrComputeCapabilityMajor);
  device->minor = attribute(cudaDevAttrComputeCapabilityMinor);
  device->warpSize = attribute(cudaDevAttrWarpSize);
  device->multiProcessorCount = attribute(cudaDevAttrMultiProcessorCount);
  device->maxThreadsPerBlock = attribute(cudaDevAttrMaxThreadsPerBlock);
  device->maxThreadsPerMultiProcessor = attribute(cudaDevAttrMaxThreadsPerMultiProcessor);
  device->regsPerBlock = attribute(cudaDevAttrMaxRegistersPerBlock);
  device->regsPerMultiprocessor = attribute(cudaDevAttrMaxRegistersPerMultiprocessor);
  device->sharedMemPerBlock = attribute(cudaDevAttrMaxSharedMemoryPerBlock);
  device->sharedMemPerBlockOptin = attribute(cudaDevAttrMaxSharedMemoryPerBlockOptin);
  device->sharedMemPerMultiprocessor = attribute(cudaDevAttrMaxSharedMemoryPerMultiprocessor);
  return 0;
}

// The driver, devices and contexts

API int cuInit() { return initialize(); }
API int cudaDriverGetVersion(int *version) { return answer(version, DRIVER_VERSION); }
API int cuDriverGetVersion(int *version) { return answer(version, DRIVER_VERSION); }
API int nvmlDeviceGetCount_v2(int *count) { return answer(count, GPUS); }
API int nvmlDeviceGetComputeRunningProcesses(Handle, int *count) { return answer(count, 0); }
API int cuDeviceGet(int *device, int index) { return answer(device, index); }
API int cudaGetDevice(int *device) { return answer(device, current_device); }
API int cuCtxGetDevice(int *device) { return answer(device, current_device); }

API int cuDeviceGetCount(int *count) {
  *count = GPUS;
  return initialized_by ? 0 : cudaErrorInitializationError;
}

API int cudaGetDeviceCount(int *count) {
  const char *visible = getenv("CUDA_VISIBLE_DEVICES");
  *count = visible ? *visible != 0 : GPUS;
  for (; visible && *visible; visible++) *count += *visible == ',';
  return initialize();
}

API int cudaSetDevice(int device) {
  current_device = device;
  return use_context();
}

API int cuDevicePrimaryCtxGetState(int device, Unused, int *active) {
  return answer(active, counts.contexts >> device & 1);
}

API int cudaGetDriverEntryPointByVersion(char *name, void **function, int, size_t, int *status) {
  *function = dlsym(RTLD_DEFAULT, name) ?: (void *)succeed;
  return answer(status, cudaDriverEntryPointSuccess);
}

// Kernels

API int cudaFuncGetAttributes(cudaFuncAttributes *kernel) {
  *kernel = {};
  kernel->maxThreadsPerBlock = 1024;
  // torch has no kernels for 8.9, which runs those for 8.6.
  kernel->ptxVersion = kernel->binaryVersion = architecture() == 89 ? 86 : architecture();
  return 0;
}

API int cuFuncGetAttribute(int *value, int which) {
  enum { MAX_THREADS_PER_BLOCK = 0, REGISTERS = 4 };
  return answer(value, which == MAX_THREADS_PER_BLOCK ? 1024 : which == REGISTERS ? 32 : 0);
}

API int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks) {
  return answer(blocks, 2);
}

API int cublasLtMatmulAlgoGetHeuristic(Handle, Handle, Handle, Handle, Handle, Handle, Handle, int,
                                       Unused, int *found) {
  return answer(found, 1);
}

// Streams and graphs. A capture applies to every stream.

static Handle capture;

API int cudaEventElapsedTime(float *milliseconds) { return answer(milliseconds, 10); }
API int cudaStreamBeginCapture() { return new_handle(&capture); }
API int cudaStreamIsCapturing(Handle, int *status) { return answer(status, capture != 0); }
API int cudaGraphGetNodes(Handle, Unused, size_t *count) { return answer(count, 1); }

API int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  answer(least, 0);
  return answer(greatest, -5);
}

API int cudaStreamGetCaptureInfo(Handle stream, int *status, Handle *id, Handle *graph) {
  answer(id, capture);
  answer(graph, capture);
  return cudaStreamIsCapturing(stream, status);
}

API int cudaStreamEndCapture(Handle, Handle *graph) {
  *graph = capture;
  capture = 0;
  return 0;
}
