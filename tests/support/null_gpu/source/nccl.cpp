// NCCL's communicators. Their collectives carry nothing.
#include "null_gpu.h"

struct UniqueId {
  size_t words[16];
};

struct Communicator {
  int ranks, rank;
};

API int ncclGetUniqueId(UniqueId *id) { return getentropy(id, sizeof *id); }
API int ncclCommCount(Communicator *group, int *ranks) { return answer(ranks, group->ranks); }
API int ncclCommUserRank(Communicator *group, int *rank) { return answer(rank, group->rank); }
API int ncclCommGetAsyncError(Communicator *, int *error) { return answer(error, 0); }

API int ncclCommInitRankConfig(Communicator **group, int ranks, UniqueId, int rank) {
  *group = new Communicator{ranks, rank};
  counts.communicators++;
  return use_context();
}

API int ncclCommAbort(Communicator *) {
  counts.communicators--;
  return 0;
}

API int ncclCommDestroy(Communicator *group) { return ncclCommAbort(group); }

// A value that came straight from the host can still be read back, as if the peers added zeros.
API int ncclAllReduce(Address from) {
  if (from != last_upload) return launch();
  counts.launches++;
  return 0;
}
