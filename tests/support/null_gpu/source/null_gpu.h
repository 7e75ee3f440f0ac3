// What the parts of the null GPU share. library.py compiles them as one unit.
//
// A function declares only the leading arguments that it reads. Every API uses 0 for success.
#pragma once
#include <driver_types.h>
#include <unistd.h>

#include <atomic>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <string>

#define API extern "C"
#define INTERNAL extern "C" __attribute__((visibility("hidden")))

using Address = char *;
using Handle = size_t;
using Unused = void *;
using Locked = std::lock_guard<std::mutex>;
constexpr size_t MIB = 1 << 20;

// In the order of `Counts` in counters.py.
struct Counts {
  std::atomic<size_t> launches, synchronizations, to_host, to_device, pageable;
  std::atomic<size_t> used, peak, contexts, communicators;
} null_gpu_counts;
static Counts &counts = null_gpu_counts;

static thread_local int current_device;
static std::atomic<pid_t> initialized_by;
// The target of the last copy to the device, until a kernel may have overwritten it.
static std::atomic<Address> last_upload;

// Settings are read at each use, so a process can change them after its imports.
static size_t setting(const char *name, size_t otherwise) {
  const char *value = getenv(name);
  return value ? atol(value) : otherwise;
}
static size_t capacity() {
  auto own = "NULL_GPU_MIB_" + std::to_string(current_device);
  return setting(own.c_str(), setting("NULL_GPU_MIB", 1 << 20)) * MIB;
}
static int architecture() { return setting("NULL_GPU_SM", 90); }

template <class T, class V> static int answer(T *out, V value) {
  if (out) *out = T(value);
  return 0;
}

// As with a real driver, the fork of a process that has used CUDA cannot use it.
static int initialize() {
  if (!initialized_by) initialized_by = getpid();
  return initialized_by == getpid() ? 0 : cudaErrorInitializationError;
}

static int use_context() {
  counts.contexts |= 1 << current_device;
  return initialize();
}

// The DEFAULTS of library.py.
INTERNAL int succeed() { return 0; }

INTERNAL int launch() {
  counts.launches++;
  last_upload = nullptr;
  return use_context();
}

INTERNAL int synchronize() {
  counts.synchronizations++;
  return use_context();
}

INTERNAL int new_handle(Handle *handle) {
  static std::atomic<Handle> last{4096};
  return answer(handle, last += 64);
}
