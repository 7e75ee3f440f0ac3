// Gives device memory contents, and orders streams. Each function also calls the null GPU's.
//
// The host still cannot read a device address: the bytes are in a second mapping. Kernels and copies
// run at once, in the calling thread. Only collectives stay in flight, and hold up their stream.
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <cstring>
#include <map>
#include <memory>
#include <mutex>
#include <set>

#include "computing.h"

#define NULL_GPU(function) reinterpret_cast<decltype(&function)>(dlsym(RTLD_NEXT, #function))

using Locked = std::lock_guard<std::recursive_mutex>;
constexpr int POLL_US = 1000, NOT_READY = 600;
static std::recursive_mutex lock;

[[noreturn]] static void fail(const char *problem) {
  fprintf(stderr, "null GPU: %s\n", problem);
  abort();
}

API bool &null_gpu_dry() {
  static thread_local bool dry;
  return dry;
}

// torch counts the devices before it first uses one, which is the time to replace its operators.
API int cudaGetDeviceCount(int *count) {
  if (dlopen("libtorch_cuda.so", RTLD_NOLOAD | RTLD_LAZY))
    if (!dlopen(getenv("NULL_GPU_OPERATORS"), RTLD_NOW)) fail(dlerror());
  return NULL_GPU(cudaGetDeviceCount)(count);
}

API int cudaGetDriverEntryPointByVersion(char *name, void **function, int, size_t, int *status) {
  int error = NULL_GPU(cudaGetDriverEntryPointByVersion)(name, function, 0, 0, status);
  *function = dlsym(RTLD_DEFAULT, name) ?: *function;  // this library's come first
  return error;
}

// Streams and events

using Ended = std::shared_ptr<std::atomic<bool>>;
static auto &awaited = *new std::map<Handle, std::set<Ended>>;
constexpr Handle WHOLE_DEVICE = -1;

static std::set<Ended> in_flight(Handle handle) {
  Locked locked(lock);
  std::erase_if(awaited[handle], [](auto &ended) { return ended->load(); });
  return awaited[handle];
}

API void null_gpu_wait(Handle handle) {
  for (auto &ended : in_flight(handle))
    while (!*ended) usleep(POLL_US);
}

API int cudaEventRecord(Handle event, Handle stream) {
  Locked locked(lock);
  awaited[event] = in_flight(stream);
  return 0;
}

API int cudaStreamWaitEvent(Handle stream, Handle event) {
  Locked locked(lock);
  awaited[stream].merge(in_flight(event));
  return 0;
}

API int cudaEventRecordWithFlags(Handle event, Handle on) { return cudaEventRecord(event, on); }
API int cudaEventQuery(Handle event) { return in_flight(event).empty() ? 0 : NOT_READY; }
API int cudaStreamQuery(Handle stream) { return cudaEventQuery(stream); }

API int cudaStreamSynchronize(Handle stream) {
  null_gpu_wait(stream);
  return NULL_GPU(cudaStreamSynchronize)(stream);
}

API int cudaEventSynchronize(Handle event) { return cudaStreamSynchronize(event); }
API int cudaDeviceSynchronize() { return cudaStreamSynchronize(WHOLE_DEVICE); }

// Memory. What is given back to the driver loses its contents, and faults if it is used.

struct Range {
  size_t size;
  Address bytes;
};
static auto &ranges = *new std::map<Address, Range>;

static Address new_pages(Address at, size_t size, int protection) {
  int flags = MAP_PRIVATE | MAP_ANON | MAP_NORESERVE | (at ? MAP_FIXED : 0);
  return Address(mmap(at, size, protection, flags, -1, 0));
}

static int add_range(Address start, size_t size, int protection) {
  Locked locked(lock);
  ranges[start] = {size, new_pages(nullptr, size, protection)};
  return 0;
}

API Address null_gpu_bytes(Address address) {
  Locked locked(lock);
  auto after = ranges.upper_bound(address);
  if (after == ranges.begin()) return address;
  auto [start, range] = *--after;
  return address < start + range.size ? range.bytes + (address - start) : address;
}

API int cudaMalloc(Address *start, size_t size) {
  return NULL_GPU(cudaMalloc)(start, size) ?: add_range(*start, size, PROT_READ | PROT_WRITE);
}

API int cudaFree(Address start) {
  null_gpu_wait(WHOLE_DEVICE);
  Locked locked(lock);
  if (auto range = ranges.extract(start)) munmap(range.mapped().bytes, range.mapped().size);
  return NULL_GPU(cudaFree)(start);
}

API int cuMemAddressReserve(Address *start, size_t size) {
  return NULL_GPU(cuMemAddressReserve)(start, size) ?: add_range(*start, size, PROT_NONE);
}

API int cuMemMap(Address start, size_t size) {
  return new_pages(null_gpu_bytes(start), size, PROT_READ | PROT_WRITE) == MAP_FAILED;
}

API int cuMemUnmap(Address start, size_t size) {
  return new_pages(null_gpu_bytes(start), size, PROT_NONE) == MAP_FAILED;
}

API int cudaMemcpyAsync(Address to, Address from, size_t size, int kind, Handle stream) {
  null_gpu_wait(stream);
  if (int error = NULL_GPU(cudaMemcpyAsync)(to, from, size, kind, stream)) return error;
  if (!null_gpu_dry()) memmove(null_gpu_bytes(to), null_gpu_bytes(from), size);
  return 0;
}

API int cudaMemcpy(Address to, Address from, size_t size, int kind) {
  return cudaStreamSynchronize(0) ?: cudaMemcpyAsync(to, from, size, kind, 0);
}
