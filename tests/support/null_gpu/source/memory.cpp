// Device memory, pinned host memory, and copies.
//
// Device memory is address space that the host cannot read, so a model of any size costs nothing.
// A copy to the host gives zeros, unless it reads back the last upload. A large copy is only
// counted, and leaves the host's pages untouched.
#include <sys/mman.h>

#include <map>
#include <string>

#include "null_gpu.h"

constexpr size_t GRANULE = 2 * MIB, LARGE_COPY = 4 * MIB;

using Ranges = std::map<Address, size_t>;

static std::mutex memory_lock;
// Never destroyed, because libraries free their memory while the process exits.
static auto &allocations = *new std::map<Handle, size_t>;
static auto &reserved = *new Ranges, &pinned = *new Ranges;
static auto &uploaded = *new std::string;

static Address map_pages(size_t size, int protection) {
  return Address(mmap(nullptr, size, protection, MAP_PRIVATE | MAP_ANON | MAP_NORESERVE, -1, 0));
}

static Address reserve_addresses(size_t size) {
  Address start = map_pages(size + GRANULE, PROT_NONE);
  start += -size_t(start) % GRANULE;
  Locked locked(memory_lock);
  reserved[start] = size;
  return start;
}

static bool contains(const Ranges &ranges, Address address) {
  Locked locked(memory_lock);
  auto after = ranges.upper_bound(address);
  if (after == ranges.begin()) return false;
  auto [start, size] = *--after;
  return address < start + size;
}

// Device memory

static int allocate(Handle handle, size_t size) {
  Locked locked(memory_lock);
  if (counts.used + size > capacity()) return cudaErrorMemoryAllocation;
  allocations[handle] = size;
  counts.peak = std::max<size_t>(counts.peak, counts.used += size);
  return use_context();
}

static int release(Handle handle) {
  Locked locked(memory_lock);
  counts.used -= allocations[handle];
  allocations.erase(handle);
  return use_context();
}

API int cudaMalloc(Address *address, size_t size) {
  *address = reserve_addresses(size);
  return allocate(Handle(*address), size);
}

API int cuMemCreate(Handle *handle, size_t size) {
  new_handle(handle);
  return allocate(*handle, size);
}

API int cudaFree(Address address) { return release(Handle(address)); }
API int cuMemRelease(Handle handle) { return release(handle); }
API int cuMemAddressReserve(Address *to, size_t size) { return answer(to, reserve_addresses(size)); }
API int cuMemGetAllocationGranularity(size_t *size) { return answer(size, GRANULE); }
API int cuPointerGetAttribute(Address *value, int, Address address) { return answer(value, address); }
API void null_gpu_reset_peak() { counts.peak = counts.used.load(); }

API int cudaMemGetInfo(size_t *free, size_t *total) {
  *total = capacity();
  *free = *total - std::min<size_t>(*total, counts.used);
  return use_context();
}

// Pinned memory

API int cudaHostRegister(Address address, size_t size) {
  Locked locked(memory_lock);
  pinned[address] = size;
  return use_context();
}

API int cudaHostUnregister(Address address) {
  Locked locked(memory_lock);
  return pinned.erase(address) ? use_context() : cudaErrorHostMemoryNotRegistered;
}

API int cudaHostAlloc(Address *address, size_t size) {
  *address = map_pages(size ?: 1, PROT_READ | PROT_WRITE);
  return cudaHostRegister(*address, size);
}

API int cudaMallocHost(Address *address, size_t size) { return cudaHostAlloc(address, size); }

API int cudaFreeHost(Address address) {
  Locked locked(memory_lock);
  munmap(address, pinned[address]);
  pinned.erase(address);
  return 0;
}

API int cudaPointerGetAttributes(cudaPointerAttributes *found, Address address) {
  *found = {cudaMemoryTypeUnregistered, current_device};
  if (contains(pinned, address)) found->type = cudaMemoryTypeHost;
  if (contains(reserved, address)) found->type = cudaMemoryTypeDevice;
  return 0;
}

// Copies

static void echo(Address to, Address from, size_t size, bool upload) {
  Locked locked(memory_lock);
  if (upload) {
    uploaded.assign(from, size);
    last_upload = to;
  } else if (from == last_upload && size == uploaded.size()) {
    memcpy(to, uploaded.data(), size);
  } else {
    memset(to, 0, size);
  }
}

API int cudaMemcpyAsync(Address to, Address from, size_t size, cudaMemcpyKind kind) {
  if (size && !(to && from)) return cudaErrorInvalidValue;  // such as an offloaded tensor
  bool upload = kind == cudaMemcpyHostToDevice;
  if (!upload && kind != cudaMemcpyDeviceToHost) return launch();
  (upload ? counts.to_device : counts.to_host) += size;
  if (!contains(pinned, upload ? from : to)) counts.pageable += size;
  if (size < LARGE_COPY) echo(to, from, size, upload);
  return use_context();
}

API int cudaMemcpy(Address to, Address from, size_t size, cudaMemcpyKind kind) {
  synchronize();
  return cudaMemcpyAsync(to, from, size, kind);
}
