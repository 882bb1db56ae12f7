// FTAR's polling loop: a thread that never takes the interpreter lock, and its C interface (loop.py).
#include <pthread.h>
#include <sys/prctl.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <optional>
#include <thread>

#include "memory_transport.h"
#include "native_round.h"
#include "nixl_transport.h"
#include "pacing.h"
#include "ucx_log.h"

namespace ftar {

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

// The longest sleep also holds between rounds: over TCP a neighbour's writes land only in a turn.
std::atomic<std::chrono::nanoseconds> longest_sleep{1ms};
// While the rank's own gradient is missing, nothing that arrives can be used, and add_bucket ends the sleep.
constexpr auto DOZE = 100ms;
constexpr auto STALLED = 100ms;

// The CUDA context of the constructing thread, if it has one. UCX needs it to handle GPU memory.
class CudaContext {
 public:
  CudaContext() {
    if (driver_) reinterpret_cast<int (*)(void**)>(dlsym(driver_, "cuCtxGetCurrent"))(&context_);
  }
  void enter() const {
    if (!context_) return;
    int relaxed = 2;  // see cuda_driver.py
    reinterpret_cast<int (*)(void*)>(dlsym(driver_, "cuCtxSetCurrent"))(context_);
    reinterpret_cast<int (*)(int*)>(dlsym(driver_, "cuThreadExchangeStreamCaptureMode"))(&relaxed);
  }

 private:
  void* driver_ = dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
  void* context_ = nullptr;
};

class Loop {
 public:
  Loop(std::unique_ptr<Transport> transport, bool beside_gpu)
      : beside_gpu_(beside_gpu), links_(std::in_place, std::move(transport)), thread_([this, context = CudaContext()] {
          pthread_setname_np(pthread_self(), "ftar-loop");
          prctl(PR_SET_TIMERSLACK, 1000UL);  // nanoseconds; the default is longer than a short sleep
          context.enter();
          run();
        }) {}

  // Other threads may still call afterwards, at the exit of a process: their calls have no effect.
  void close() {
    {
      auto lock = interrupt();
      round_.reset();
      links_.reset();
    }
    thread_.join();
  }

  bool add_memory(int64_t address, int64_t bytes) {
    auto lock = interrupt();
    if (!links_ || !links_->transport()->add_memory(address, bytes)) return false;
    card_ = links_->transport()->card();
    return !card_.empty();
  }

  const std::string& card() const { return card_; }

  void disconnect(Member peer) {
    auto lock = interrupt();
    if (!links_) return;
    turn();  // what the peer sent last still counts
    links_->cut(peer);
  }

  void begin(const Setup& setup, const Chunk* chunks, const Bucket* buckets, const std::string& left_card) {
    auto lock = interrupt();
    if (!links_) return;
    round_.emplace(*links_, setup, chunks, buckets);
    moves_ = 0;
    moved_at_ = repeated_at_ = Clock::now();
    if (!links_->is_up(round_->left)) links_->connect(round_->left, left_card);
    round_->send_join(card_);
    offer_join();
    report(0ns);
  }

  void add_bucket(int64_t round, int64_t own, int64_t kept) {
    auto lock = interrupt();
    if (round_ && round_->setup.round == round) round_->on_bucket(own, kept);
  }

  // Takes a turn, so that the next report covers all that has arrived by now.
  void refresh() {
    auto lock = interrupt();
    if (links_) turn();
  }

  void end() {
    auto lock = interrupt();
    round_.reset();
  }

  Outcome outcome(int64_t round) {
    auto lock = interrupt();
    return links_ ? links_->outcome(round) : FAILED;
  }

  Progress wait(std::chrono::nanoseconds timeout) {
    std::unique_lock lock(report_mutex_);
    if (timeout > 0ns) finished_.wait_for(lock, timeout, [this] { return report_.finished; });
    return report_;
  }

 private:
  // The loop's lock, between two turns. A mutex is not fair, so the loop steps back while anyone waits.
  std::unique_lock<std::mutex> interrupt() {
    ++waiting_;
    std::unique_lock lock(mutex_);
    --waiting_;
    wake_.notify_one();
    return lock;
  }

  void run() {
    std::unique_lock lock(mutex_);
    while (links_) {
      auto idle = turn();
      auto longest = longest_sleep.load();
      if (waiting_ || !round_ || round_->finished())
        wake_.wait_for(lock, longest);
      else if (round_->waits_for_gradient())
        wake_.wait_for(lock, std::max(std::min<Clock::duration>(beside_gpu_ ? 4 * idle : idle / 4, DOZE), longest));
      else if (auto sleep = sleep_after(idle, longest, beside_gpu_ * round_->setup.chunk_bytes); sleep > 0ns)
        wake_.wait_for(lock, sleep);
    }
  }

  // Returns how long ago the round last moved.
  Clock::duration turn() {
    receive();
    if (!round_) {
      links_->retire(0);
      return 0ns;
    }
    round_->advance();
    auto now = Clock::now();
    if (std::exchange(moves_, round_->moves()) != round_->moves()) {
      moved_at_ = repeated_at_ = now;
    } else if (now - repeated_at_ > STALLED && !round_->finished()) {
      repeated_at_ = now;
      round_->repeat_counts();
    }
    report(now - moved_at_);
    return now - moved_at_;
  }

  void receive() {
    links_->transport()->receive(inbox_);
    for (const std::string& message : inbox_) {
      Signal signal;
      if (message.size() < sizeof signal) continue;
      std::memcpy(&signal, message.data(), sizeof signal);
      if (signal.kind != Signal::JOIN) {
        if (round_) round_->on_count(signal);
      } else if (signal.round > joins_[signal.replica].first.round) {
        joins_[signal.replica] = {signal, message.substr(sizeof signal)};
        if (round_) offer_join();
      }
    }
    inbox_.clear();
  }

  void offer_join() {
    const auto& [signal, card] = joins_[round_->right.first];
    round_->on_join(signal, card);
  }

  void report(std::chrono::nanoseconds idle) {
    std::lock_guard guard(report_mutex_);
    report_ = round_->progress(idle.count());
    if (report_.finished) finished_.notify_all();
  }

  const bool beside_gpu_;
  std::mutex mutex_, report_mutex_;
  std::condition_variable wake_, finished_;
  std::atomic<int> waiting_{0};
  std::optional<Links> links_;  // empty when closed
  std::optional<Round> round_;
  std::map<int64_t, std::pair<Signal, std::string>> joins_;  // each replica's latest: it may be ahead
  std::vector<std::string> inbox_;
  std::string card_;
  Progress report_{};
  int64_t moves_ = 0;
  Clock::time_point moved_at_, repeated_at_;
  std::thread thread_;
};

}  // namespace ftar

using namespace ftar;

extern "C" {

Loop* ftar_on_nixl(const char* library, const char* name, int64_t device, int64_t handshake_ms, char* error,
                   int64_t error_bytes) {
  try {
    return new Loop(std::make_unique<NixlTransport>(library, name, device, handshake_ms), device >= 0);
  } catch (const std::exception& exception) {
    std::snprintf(error, error_bytes, "%s", exception.what());
    return nullptr;
  }
}
Loop* ftar_in_memory(const char* name, int64_t* budget) {
  return new Loop(std::make_unique<MemoryTransport>(name, budget), false);
}
void ftar_close(Loop* loop) { loop->close(); }
void ftar_free(Loop* loop) { delete loop; }

int64_t ftar_add_memory(Loop* loop, int64_t address, int64_t bytes) { return loop->add_memory(address, bytes); }
const char* ftar_card(Loop* loop) { return loop->card().data(); }
int64_t ftar_card_bytes(Loop* loop) { return loop->card().size(); }
void ftar_disconnect(Loop* loop, int64_t replica, int64_t incarnation) {
  loop->disconnect({replica, incarnation});
}

void ftar_begin(Loop* loop, const Setup* setup, const Chunk* chunks, const Bucket* buckets,
                const char* left_card, int64_t left_card_bytes) {
  loop->begin(*setup, chunks, buckets, std::string(left_card, left_card_bytes));
}
void ftar_add_bucket(Loop* loop, int64_t round, int64_t own, int64_t kept) { loop->add_bucket(round, own, kept); }
void ftar_refresh(Loop* loop) { loop->refresh(); }
void ftar_wait(Loop* loop, int64_t timeout_ns, Progress* progress) {
  *progress = loop->wait(std::chrono::nanoseconds(timeout_ns));
}
void ftar_end(Loop* loop) { loop->end(); }
void ftar_pace(int64_t idle_ns) { longest_sleep = std::chrono::nanoseconds(idle_ns); }
int64_t ftar_outcome(Loop* loop, int64_t round) { return loop->outcome(round); }

void ftar_capture_ucx_log(const char* library) { ucx_log::capture(library); }
void ftar_take_ucx_log(char* text, int64_t bytes) { ucx_log::take(text, bytes); }

}  // extern "C"
