// NCCL's collectives, as messages in the folder NULL_GPU_MESSAGES.
//
// As over NVLink, nothing tells a rank that its peer has died. A collective then stays in flight
// until its communicator is aborted, and leaves garbage.
#include <array>
#include <bit>
#include <cstdint>
#include <fstream>
#include <functional>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "runtime.cpp"

// The values of nccl.h.
enum Type { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16 };
enum Reduction { SUM, PRODUCT, MAX, MIN, AVERAGE, PREMULTIPLIED_SUM };
constexpr size_t BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

struct UniqueId {
  size_t words[16];
};

struct Communicator {
  std::string name;
  int ranks, rank;
  std::map<std::string, int> messages;  // so far, by sender and receiver
  double factor;                        // of the next PREMULTIPLIED_SUM
  std::atomic<bool> aborted;
  int splits;
};

API int ncclCommInitRankConfig(Communicator **group, int ranks, UniqueId id, int rank) {
  int error = NULL_GPU(ncclCommInitRankConfig)(group, ranks, id, rank);
  *group = new Communicator{std::to_string(id.words[0]), ranks, rank};
  return error;
}

API int ncclCommCount(Communicator *group, int *ranks) {
  *ranks = group->ranks;
  return 0;
}

API int ncclCommUserRank(Communicator *group, int *rank) {
  *rank = group->rank;
  return 0;
}

API int ncclCommAbort(Communicator *group) {
  group->aborted = true;
  null_gpu_wait(Handle(group));
  return NULL_GPU(ncclCommAbort)(group);
}

// One rank's part of a collective. All its messages have `size` bytes.
struct Exchange {
  using Message = std::pair<std::string, Address>;  // its file, and its source or target
  using Merge = std::function<void(Address to, const char *from, int number)>;

  Communicator *group;
  size_t size;
  Merge merge;  // takes the place of a plain copy
  std::vector<Message> outgoing, incoming;

  Exchange &send(int peer, Address from) {
    outgoing.push_back({next_file(group->rank, peer, "sent"), null_gpu_bytes(from)});
    return *this;
  }

  Exchange &receive(int peer, Address to) {
    incoming.push_back({next_file(peer, group->rank, "received"), null_gpu_bytes(to)});
    return *this;
  }

  // With a step of 1, each peer has its own part of the buffer. With 0 they share it.
  Exchange &with_all(Address from, int from_step, Address to, int to_step) {
    for (int peer = 0; peer < group->ranks; peer++)
      send(peer, from + peer * from_step * size).receive(peer, to + peer * to_step * size);
    return *this;
  }

  int start(Handle stream) {
    Locked locked(lock);
    auto ended = std::make_shared<std::atomic<bool>>();
    std::thread([*this, ended, earlier = in_flight(stream)] {
      if (!run(earlier))
        for (auto &[file, to] : incoming) memset(to, 0x7f, size);
      *ended = true;
    }).detach();
    for (Handle waiter : {stream, Handle(group), WHOLE_DEVICE}) awaited[waiter].insert(ended);
    return 0;
  }

  std::string next_file(int sender, int receiver, const char *side) {
    Locked locked(lock);
    auto route = "-" + std::to_string(sender) + "-" + std::to_string(receiver) + "-";
    auto number = std::to_string(group->messages[route + side]++);
    return getenv("NULL_GPU_MESSAGES") + ("/" + group->name) + route + number;
  }

  bool wait_until(std::function<bool()> condition) const {
    while (!group->aborted && !condition()) usleep(POLL_US);
    return !group->aborted;
  }

  // Returns false if it was aborted.
  bool run(const std::set<Ended> &earlier) const {
    for (auto &ended : earlier)
      if (!wait_until([&] { return ended->load(); })) return false;
    for (auto &[file, from] : outgoing) {
      std::ofstream(file + ".part").write(std::string(from, size).data(), size);
      if (rename((file + ".part").c_str(), file.c_str())) fail("cannot write a message");
    }
    for (int number = 0; auto &[file, to] : incoming) {
      if (!wait_until([&] { return access(file.c_str(), F_OK) == 0; })) return false;
      std::string bytes = (std::ostringstream() << std::ifstream(file).rdbuf()).str();
      unlink(file.c_str());
      if (bytes.size() != size) fail("the ranks are in different collectives");
      merge ? merge(to, bytes.data(), number++) : void(memcpy(to, bytes.data(), size));
    }
    return true;
  }
};

// Reductions, in the order of the ranks, so that all get the same bits

struct BFloat16 {
  uint16_t bits;
  BFloat16(float value) : bits((std::bit_cast<uint32_t>(value) + 0x7fff) >> 16) {}
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

template <class T> static Exchange reducing(Communicator *group, size_t count, Reduction how) {
  double factor = how == AVERAGE ? 1.0 / group->ranks : group->factor;
  return {group, count * sizeof(T), [=](Address to, const char *from, int number) {
            for (size_t i = 0; i < count; i++) {
              T &result = ((T *)to)[i], value = ((const T *)from)[i];
              if (how >= AVERAGE) value = value * factor;
              if (number == 0) result = value;
              else if (how == MAX) result = std::max(result, value);
              else if (how == MIN) result = std::min(result, value);
              else result = how == PRODUCT ? result * value : result + value;
            }
          }};
}

static Exchange reducing(Communicator *group, size_t count, Type type, Reduction how) {
  switch (type) {
    case UINT8: return reducing<uint8_t>(group, count, how);
    case INT32: return reducing<int32_t>(group, count, how);
    case INT64: return reducing<int64_t>(group, count, how);
    case FLOAT32: return reducing<float>(group, count, how);
    case FLOAT64: return reducing<double>(group, count, how);
    case BFLOAT16: return reducing<BFloat16>(group, count, how);
    default: fail("add this type to `reducing` in collectives.cpp");
  }
}

API int ncclRedOpCreatePreMulSum(Reduction *how, Address factor, Type type, int, Communicator *of) {
  if (type != FLOAT32) fail("add this type to ncclRedOpCreatePreMulSum in collectives.cpp");
  of->factor = *(float *)null_gpu_bytes(factor);
  *how = PREMULTIPLIED_SUM;
  return 0;
}

// The collectives

API int ncclAllReduce(Address from, Address to, size_t count, Type type, Reduction how,
                      Communicator *group, Handle stream) {
  return reducing(group, count, type, how).with_all(from, 0, to, 0).start(stream);
}

API int ncclReduceScatter(Address from, Address to, size_t count, Type type, Reduction how,
                          Communicator *group, Handle stream) {
  return reducing(group, count, type, how).with_all(from, 1, to, 0).start(stream);
}

API int ncclAllGather(Address from, Address to, size_t count, Type type, Communicator *group,
                      Handle stream) {
  return Exchange{group, count * BYTES[type]}.with_all(from, 0, to, 1).start(stream);
}

API int ncclAlltoAll(Address from, Address to, size_t count, Type type, Communicator *group,
                     Handle stream) {
  return Exchange{group, count * BYTES[type]}.with_all(from, 1, to, 1).start(stream);
}

API int ncclGather(Address from, Address to, size_t count, Type type, int root, Communicator *group,
                   Handle stream) {
  Exchange exchange{group, count * BYTES[type]};
  if (group->rank == root)
    for (int peer = 0; peer < group->ranks; peer++) exchange.receive(peer, to + peer * exchange.size);
  return exchange.send(root, from).start(stream);
}

API int ncclBroadcast(Address from, Address to, size_t count, Type type, int root,
                      Communicator *group, Handle stream) {
  Exchange exchange{group, count * BYTES[type]};
  if (group->rank == root)
    for (int peer = 0; peer < group->ranks; peer++) exchange.send(peer, from);
  return exchange.receive(root, to).start(stream);
}

API int ncclBcast(Address at, size_t count, Type type, int root, Communicator *group, Handle on) {
  return ncclBroadcast(at, at, count, type, root, group, on);
}

API int ncclSend(Address from, size_t count, Type type, int peer, Communicator *group, Handle on) {
  return Exchange{group, count * BYTES[type]}.send(peer, from).start(on);
}

API int ncclRecv(Address to, size_t count, Type type, int peer, Communicator *group, Handle on) {
  return Exchange{group, count * BYTES[type]}.receive(peer, to).start(on);
}

API int ncclReduce() { fail("add ncclReduce to collectives.cpp"); }

// The ranks of one color form a communicator, in the order of their keys.
API int ncclCommSplit(Communicator *parent, int color, int key, Communicator **group) {
  using Wish = std::array<int, 3>;
  Wish own{color, key, parent->rank};
  std::vector<Wish> all(parent->ranks);
  Exchange exchange{parent, sizeof own};
  for (int peer = 0; peer < parent->ranks; peer++) {
    exchange.outgoing.push_back({exchange.next_file(parent->rank, peer, "sent"), Address(&own)});
    auto file = exchange.next_file(peer, parent->rank, "received");
    exchange.incoming.push_back({file, Address(&all[peer])});
  }
  auto name = parent->name + "." + std::to_string(parent->splits++) + "." + std::to_string(color);
  *group = nullptr;
  if (!exchange.run({})) return 1;
  if (color < 0) return 0;
  int ranks = 0, rank = 0;
  for (Wish &other : all)
    if (other[0] == color) ranks++, rank += other < own;
  Communicator *made;
  int error = ncclCommInitRankConfig(&made, ranks, {}, rank);
  made->name = name;
  *group = made;
  return error;
}
