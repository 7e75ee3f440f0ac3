// What the layer over the null GPU offers to operators.cpp.
#pragma once
#include <cstddef>

#define API extern "C"

using Address = char *;
using Handle = size_t;

// Where the bytes behind a device address are. Any other address is returned as it is.
API Address null_gpu_bytes(Address address);
// Blocks until the collectives before the end of a stream, or before an event, have ended.
API void null_gpu_wait(Handle stream_or_event);
// True while this thread runs the CUDA side of an operator, whose copies must not move bytes.
API bool &null_gpu_dry();
