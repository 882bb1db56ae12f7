// Runs FTAR's own Round and pacing in virtual time, between modelled NICs and kernels (modelled_ring.py).
#include <vector>

#include "native_round.h"
#include "pacing.h"

using namespace ftar;

struct Hardware {  // as in modelled_ring.py
  double nic_bytes_per_us, latency_us, block_bytes_per_us, load_us, operation_us, launch_us, overlaps;
};

constexpr double TICK_US = 0.5, WAKE_US = 5, LIMIT_US = 1e7, TILE_BYTES = FTAR_TILE_BYTES;
constexpr int64_t QUEUE_LENGTH = 64;

struct World {
  Hardware hardware;
  double now_us = 0;
  std::map<int64_t, std::multimap<double, std::string>> mail;  // by replica and time of arrival
};

// Sends one write at a time. A signal to the receiver of those writes queues behind them.
class Nic final : public Transport {
 public:
  explicit Nic(World& world) : world_(world) {}

  bool send(Member peer, std::string_view message) override {
    double leaves_us = peer == receiver_ ? std::max(world_.now_us, busy_until_us_) : world_.now_us;
    world_.mail[peer.first].emplace(leaves_us + world_.hardware.latency_us, message);
    return true;
  }
  void* write(Member peer, const Copy& copy) override {
    receiver_ = peer;
    busy_until_us_ = std::max(world_.now_us, busy_until_us_) + copy.bytes / world_.hardware.nic_bytes_per_us;
    return &acknowledged_us_.emplace_back(busy_until_us_ + 2 * world_.hardware.latency_us);
  }
  Outcome test(void* write) override { return world_.now_us < *static_cast<double*>(write) ? PENDING : DONE; }

  bool add_memory(int64_t, int64_t) override { return true; }
  bool connect(Member, const std::string&) override { return true; }
  std::string card() override { return {}; }
  void disconnect(Member) override {}
  void receive(std::vector<std::string>&) override {}
  void release(void*) override {}

 private:
  World& world_;
  Member receiver_;
  double busy_until_us_ = 0;
  std::deque<double> acknowledged_us_;
};

// Works through the queue in order, and is launched anew after each bucket's operations.
struct Kernel {
  int64_t blocks, operations_in_bucket;
  int64_t flags[FTAR_HEADS + FTAR_LINE]{}, queue[QUEUE_LENGTH][FTAR_FIELDS]{}, begun = 0;
  double busy_until_us = 0;

  void tick(const World& world) {
    if (world.now_us < busy_until_us) return;
    flags[FTAR_HEADS] = begun;
    if (begun == flags[FTAR_TAIL]) return;
    Operation next;
    std::memcpy(static_cast<void*>(&next), queue[begun % QUEUE_LENGTH], sizeof next);
    double launch_us = begun++ % operations_in_bucket ? 0 : world.hardware.launch_us;
    busy_until_us = world.now_us + launch_us + duration_us(next, world.hardware);
  }

  double duration_us(const Operation& operation, const Hardware& gpu) const {
    int loads = (operation.received >= 0) + (operation.own >= 0);
    int stores = (operation.sent >= 0) + (operation.kept >= 0);
    double pass_us = TILE_BYTES / gpu.block_bytes_per_us;
    double tile_us = gpu.overlaps ? std::max(loads * gpu.load_us, std::max(loads, stores) * pass_us)
                                  : loads * gpu.load_us + (loads + stores) * pass_us;
    return gpu.operation_us + __builtin_ceil(operation.elements * sizeof(float) / TILE_BYTES / blocks) * tile_us;
  }
};

class Rank {
 public:
  Rank(World& world, const Setup& setup, const Chunk* chunks, int64_t operations_in_bucket)
      : world_(world),
        kernel_{setup.blocks, operations_in_bucket},
        links_(std::make_unique<Nic>(world)),
        round_(links_, with_kernel(setup), chunks, std::vector<Bucket>(setup.buckets, {0, sizeof(float)}).data()) {
    links_.connect(round_.left, "");
    round_.send_join("");
    for (int64_t bucket = 0; bucket < setup.buckets; ++bucket) round_.on_bucket(0, 0);
  }

  // Returns whether the round has finished.
  bool tick(bool spins) {
    kernel_.tick(world_);
    if (world_.now_us >= asleep_until_us_) poll(spins);
    return round_.finished();
  }

 private:
  Setup with_kernel(Setup setup) {
    setup.flags = reinterpret_cast<int64_t>(kernel_.flags);
    setup.queue = reinterpret_cast<int64_t>(kernel_.queue);
    setup.queue_length = QUEUE_LENGTH;
    setup.blocks = 1;  // the slowest one reports for all
    return setup;
  }

  void poll(bool spins) {
    int64_t moves = round_.moves();
    auto& mail = world_.mail[round_.setup.replica];
    while (!mail.empty() && mail.begin()->first <= world_.now_us) {
      Signal signal;
      std::memcpy(&signal, mail.extract(mail.begin()).mapped().data(), sizeof signal);
      if (signal.kind == Signal::JOIN) round_.on_join(signal, "");
      round_.on_count(signal);
    }
    round_.advance();
    if (round_.moves() != moves) moved_us_ = world_.now_us;
    std::chrono::microseconds idle(int64_t(world_.now_us - moved_us_));
    if (int64_t sleep_ns = sleep_after(idle, std::chrono::milliseconds(1), spins * round_.setup.chunk_bytes).count())
      asleep_until_us_ = world_.now_us + sleep_ns / 1e3 + WAKE_US;
  }

  World& world_;
  Kernel kernel_;
  Links links_;
  Round round_;
  double moved_us_ = 0, asleep_until_us_ = 0;
};

// Returns the microseconds of one round, or 0 if it stalls. `setups` and `chunks` are those of all members.
extern "C" double round_us(const Hardware* hardware, const Setup* setups, const Chunk* chunks,
                           int operations_in_bucket, int spins) {
  World world{*hardware};
  std::deque<Rank> ranks;
  for (int64_t index = 0; index < setups->members; ++index)
    ranks.emplace_back(world, setups[index], chunks + index * setups->chunks, operations_in_bucket);
  for (; world.now_us < LIMIT_US; world.now_us += TICK_US) {
    bool finished = true;
    for (Rank& rank : ranks) finished &= rank.tick(spins);
    if (finished) return world.now_us;
  }
  return 0;
}
