// The chunks of one round at one member, under the rules of protocol/ring.py.
//
//   chunks from the left:  arrived >= visible (flushed) >= taken (queued) >= consumed (kernel done) >= credited
//   chunks to the right:   given (in the queue) >= filled (kernel done) >= posted >= written >= acked
//
// Each chunk is written once, and announced only when its write is complete and the round still runs (!).
// So a write that outlives its round may read anything: its receiver never uses those bytes.
#pragma once

#include <algorithm>

#include "host_kernel.h"
#include "native_links.h"

namespace ftar {

// loop.py fills the next three structs, and reads the fourth, as arrays of int64.
struct Setup {
  int64_t round, signature, members, chunks, buckets, contributing;
  int64_t replica, incarnation, left_replica, left_incarnation, right_replica, right_incarnation;
  int64_t slots, chunk_bytes, item_bytes, window, window_credit, window_gain;
  int64_t device, send_slots, receive_slots, registered_sums;
  int64_t on_host, flags, queue, queue_length, blocks, flush, flush_scope;
};
struct Chunk {
  int64_t bucket, step, per_step, sent_start, sent_bytes, received_start, received_bytes;
};
struct Bucket {
  int64_t offset, wire_item_bytes;  // offset: within registered sums
};
struct Progress {
  int64_t ready, joined, arrived, written, acked, finished, left_down, right_down, mismatch, idle_ns, flush_status;
};

// Counts are cumulative, so signals may be repeated and reordered. A JOIN is followed by its sender's card.
struct Signal {
  enum Kind : int64_t { JOIN, WRITTEN, CONSUMED } kind;
  int64_t replica, incarnation, round, count;
  int64_t signature, device, receive_slots, registered_sums;

  Member sender() const { return {replica, incarnation}; }
};

class Round {
 public:
  Round(Links& links, const Setup& setup, const Chunk* chunks, const Bucket* buckets)
      : setup(setup),
        left(setup.left_replica, setup.left_incarnation),
        right(setup.right_replica, setup.right_incarnation),
        links_(links),
        chunks_(chunks, chunks + setup.chunks),
        buckets_(buckets, buckets + setup.buckets),
        flags_(reinterpret_cast<int64_t*>(setup.flags)),
        published_(flags_[FTAR_TAIL]),
        window_(setup.window),
        window_credit_(setup.window_credit) {}

  const Setup setup;
  const Member left, right;

  // Grants the receive slots, and the registered sums if there are any, to the left neighbour.
  void send_join(const std::string& card) {
    Signal join = signal(Signal::JOIN, 0);
    links_.send(left, std::string(bytes_of(join)) + card);
  }

  void on_join(const Signal& join, const std::string& card) {
    if (joined_ || join.round != setup.round || join.sender() != right) return;
    mismatch_ = join.signature != setup.signature;
    if (mismatch_ || (left == right && !links_.is_up(left))) return;  // a link that broke stays down
    links_.connect(right, card);
    grant_ = join;
    joined_ = true;
  }

  void on_count(const Signal& signal) {
    if (signal.round != setup.round) return;
    if (signal.kind == Signal::WRITTEN && signal.sender() == left)
      arrived_ = std::clamp(signal.count, arrived_, setup.chunks);
    if (signal.kind == Signal::CONSUMED && signal.sender() == right)
      on_ack(std::clamp(signal.count, acked_, written_));
  }

  void on_bucket(int64_t own, int64_t kept) {
    ready_.push_back({setup.receive_slots, own, setup.send_slots, kept});
    if (!setup.on_host) give_own_share();  // so that the caller finds work for a kernel without polling
  }

  void advance() {
    flush_arrivals();
    // On the host one operation a turn: its result is sent while it is in the cache.
    while ((give_own_share() || take()) && !setup.on_host) {}
    collect_operations();
    post_writes();
    if (int64_t count = links_.retire(setup.round)) send(right, Signal::WRITTEN, written_ += count);
    // A member that contributes nothing holds its last credit back until its own chunks are acknowledged (!).
    bool withheld = !setup.contributing && consumed_ == setup.chunks && acked_ < setup.chunks;
    if (consumed_ > credited_ && !withheld) send(left, Signal::CONSUMED, credited_ = consumed_);
  }

  // A broken connection shows only when something is sent.
  void repeat_counts() {
    send(left, Signal::CONSUMED, credited_);
    if (joined_) send(right, Signal::WRITTEN, written_);
  }

  int64_t moves() const {
    return ready() + joined_ + arrived_ + published_ + consumed_ + filled_ + written_ + acked_;
  }
  bool finished() const { return credited_ == setup.chunks && acked_ == setup.chunks; }
  bool waits_for_gradient() const {
    return consumed_ < setup.chunks && chunks_[consumed_].bucket >= ready() && written_ == given_;
  }

  Progress progress(int64_t idle_ns) const {
    bool left_down = !links_.is_up(left), right_down = joined_ && !links_.is_up(right);
    return {ready(),    joined_,   arrived_,   written_,  acked_,
            finished(), left_down, right_down, mismatch_, idle_ns, flush_status_};
  }

 private:
  struct Queued {
    int64_t number, given, taken;
  };

  int64_t ready() const { return ready_.size(); }
  bool slot_is_free() const { return given_ < (setup.slots == 1 ? written_ : acked_) + setup.slots; }
  int64_t slot_offset(int64_t number) const { return number % setup.slots * setup.chunk_bytes; }
  int64_t compression(const Chunk& chunk) const {
    return setup.item_bytes / buckets_[chunk.bucket].wire_item_bytes;
  }
  int64_t slot_units(int64_t number) const {
    return slot_offset(number) / FTAR_UNIT * compression(chunks_[number]);
  }
  // Finished chunks bypass the slots of a member whose sums are registered.
  bool is_direct(const Chunk& chunk, int64_t registered_sums) const {
    return registered_sums && chunk.step >= setup.members - 1 && compression(chunk) == 1;
  }
  int64_t own_share(int64_t start) const { return setup.contributing ? start / FTAR_UNIT : FTAR_ZEROS; }

  // On some GPUs a running kernel may miss a write that the NIC has completed, until it is flushed (!).
  void flush_arrivals() {
    if (visible_ == arrived_ || flush_status_) return;
    if (setup.flush) flush_status_ = reinterpret_cast<int (*)(int, int)>(setup.flush)(0, setup.flush_scope);
    if (!flush_status_) visible_ = arrived_;
  }

  bool give_own_share() {
    if (given_ == setup.chunks || !slot_is_free()) return false;
    const Chunk& chunk = chunks_[given_];
    // A launch serves one bucket, so all operations of the previous bucket come first.
    if (chunk.step != 0 || chunk.bucket >= ready() || chunk.bucket != chunks_[taken_].bucket) return false;
    Operation operation;
    operation.own = own_share(chunk.sent_start);
    operation.sent = slot_units(given_++);
    operation.elements = chunk.sent_bytes / setup.item_bytes;
    publish(operation, chunk);
    return true;
  }

  bool take() {
    if (taken_ == visible_) return false;
    const Chunk& chunk = chunks_[taken_];
    bool forwarded = chunk.step < 2 * setup.members - 3;
    if (forwarded && (given_ != taken_ + chunk.per_step || !slot_is_free())) return false;
    Operation operation;  // stays empty for a direct chunk: a launch has a fixed number of operations
    if (!is_direct(chunk, setup.registered_sums)) {
      operation.received = slot_units(taken_);
      operation.elements = chunk.received_bytes / setup.item_bytes;
      if (chunk.step <= setup.members - 2) operation.own = own_share(chunk.received_start);
      if (chunk.step >= setup.members - 2) operation.kept = chunk.received_start / FTAR_UNIT;
      if (forwarded && !is_direct(chunks_[given_], setup.registered_sums))
        operation.sent = slot_units(given_);
    }
    taken_ += 1;
    given_ += forwarded;
    publish(operation, chunk);
    return true;
  }

  void publish(const Operation& operation, const Chunk& chunk) {
    int64_t* entry = reinterpret_cast<int64_t*>(setup.queue) + published_ % setup.queue_length * FTAR_FIELDS;
    std::memcpy(entry, &operation, sizeof operation);
    queued_.push_back({published_++, given_, taken_});
    __atomic_store_n(flags_ + FTAR_TAIL, published_, __ATOMIC_SEQ_CST);
    if (!setup.on_host) return;
    auto run = setup.item_bytes == 2     ? run_on_host<Bfloat16, Bfloat16>
               : compression(chunk) == 2 ? run_on_host<float, Bfloat16>
                                         : run_on_host<float, float>;
    run(operation, ready_[chunk.bucket]);
    __atomic_store_n(flags_ + FTAR_HEADS, published_, __ATOMIC_RELEASE);
  }

  void collect_operations() {
    int64_t done = published_;
    for (int64_t block = 0; block < setup.blocks; ++block)
      done = std::min(done, __atomic_load_n(flags_ + FTAR_HEADS + block * FTAR_LINE, __ATOMIC_ACQUIRE));
    for (; !queued_.empty() && queued_.front().number < done; queued_.pop_front()) {
      filled_ = queued_.front().given;
      consumed_ = queued_.front().taken;
    }
  }

  void post_writes() {
    for (; joined_ && posted_ < std::min(filled_, acked_ + window_) && links_.is_up(right); ++posted_) {
      const Chunk& chunk = chunks_[posted_];
      auto address = [&](int64_t slots, int64_t sums) {
        if (is_direct(chunk, sums)) return sums + buckets_[chunk.bucket].offset + chunk.sent_start;
        return slots + slot_offset(posted_);
      };
      int64_t source = address(setup.send_slots, setup.registered_sums);
      int64_t target = address(grant_.receive_slots, grant_.registered_sums);
      links_.write(right, setup.round, {source, target, chunk.sent_bytes / compression(chunk), grant_.device});
    }
  }

  void on_ack(int64_t count) {  // the window grows as in protocol/congestion.py
    window_credit_ += count - acked_;
    acked_ = count;
    while (window_ < setup.slots && window_credit_ >= window_) {
      window_credit_ -= window_;
      window_ = std::min(setup.slots, window_ + setup.window_gain);
    }
  }

  Signal signal(Signal::Kind kind, int64_t count) const {
    return {kind, setup.replica, setup.incarnation, setup.round, count,
            setup.signature, setup.device, setup.receive_slots, setup.registered_sums};
  }
  static std::string_view bytes_of(const Signal& signal) {
    return {reinterpret_cast<const char*>(&signal), sizeof signal};
  }
  void send(Member peer, Signal::Kind kind, int64_t count) { links_.send(peer, bytes_of(signal(kind, count))); }

  Links& links_;
  const std::vector<Chunk> chunks_;
  const std::vector<Bucket> buckets_;
  std::vector<Addresses> ready_;  // addresses of the buckets whose kernel is launched
  std::deque<Queued> queued_;
  int64_t* flags_;
  int64_t published_, window_, window_credit_;
  int64_t arrived_ = 0, visible_ = 0, flush_status_ = 0, taken_ = 0, consumed_ = 0, credited_ = 0;
  int64_t given_ = 0, filled_ = 0, posted_ = 0, written_ = 0, acked_ = 0;
  Signal grant_{};
  bool joined_ = false, mismatch_ = false;
};

}  // namespace ftar
