// A transport between threads of one process, for tests: the native counterpart of memory_wire.py.
// A write reads its source as late as it can, messages arrive in reverse order, and writes can be held up.
#pragma once

#include <atomic>
#include <cstring>
#include <map>
#include <mutex>
#include <shared_mutex>

#include "transport.h"

namespace ftar {

class MemoryTransport final : public Transport {
 public:
  // `*budget` more writes complete; at 0 they stay pending, below 0 they fail. The test may change it.
  MemoryTransport(const char* name, int64_t* budget) : name_(name), budget_(budget) {
    std::lock_guard guard(mutex_);
    everyone_[name_] = this;
  }

  ~MemoryTransport() override {
    std::lock_guard guard(mutex_);
    everyone_.erase(name_);
    std::vector<std::string> unread;
    receive(unread);
  }

  bool add_memory(int64_t address, int64_t bytes) override {
    std::lock_guard guard(mutex_);
    regions_.emplace_back(address, address + bytes);
    return true;
  }

  std::string card() override { return name_; }

  bool connect(Member peer, const std::string& card) override {
    names_[peer] = card;
    return true;
  }

  void disconnect(Member peer) override { names_.erase(peer); }

  bool send(Member peer, std::string_view message) override {
    std::shared_lock guard(mutex_);
    MemoryTransport* other = find(peer);
    if (!other) return false;
    auto* entry = new Message{std::string(message), other->inbox_};
    while (!other->inbox_.compare_exchange_weak(entry->earlier, entry)) {}
    return true;
  }

  void receive(std::vector<std::string>& messages) override {
    for (Message* entry = inbox_ ? inbox_.exchange(nullptr) : nullptr; entry;) {
      messages.push_back(std::move(entry->bytes));
      delete std::exchange(entry, entry->earlier);
    }
  }

  void* write(Member peer, const Copy& copy) override { return new Write{peer, copy}; }

  Outcome test(void* write) override {
    std::shared_lock guard(mutex_);
    auto& [peer, copy] = *static_cast<Write*>(write);
    MemoryTransport* other = find(peer);
    int64_t budget = __atomic_load_n(budget_, __ATOMIC_RELAXED);
    if (budget < 0 || !other || !has(copy.source, copy.bytes) || !other->has(copy.target, copy.bytes))
      return FAILED;
    if (budget == 0) return PENDING;
    __atomic_fetch_sub(budget_, 1, __ATOMIC_RELAXED);
    std::memcpy(reinterpret_cast<void*>(copy.target), reinterpret_cast<void*>(copy.source), copy.bytes);
    return DONE;
  }

  void release(void* write) override { delete static_cast<Write*>(write); }

 private:
  using Write = std::pair<Member, Copy>;
  struct Message {
    std::string bytes;
    Message* earlier;
  };

  MemoryTransport* find(Member peer) {
    auto entry = everyone_.find(names_.at(peer));
    return entry == everyone_.end() ? nullptr : entry->second;
  }

  bool has(int64_t address, int64_t bytes) const {
    for (auto [start, end] : regions_)
      if (start <= address && address + bytes <= end) return true;
    return false;
  }

  static inline std::shared_mutex mutex_;  // guards `everyone_` and their regions
  static inline std::map<std::string, MemoryTransport*> everyone_;
  std::string name_;
  int64_t* budget_;
  std::map<Member, std::string> names_;
  std::vector<std::pair<int64_t, int64_t>> regions_;
  std::atomic<Message*> inbox_{nullptr};  // a stack without a lock: polling must not delay senders
};

}  // namespace ftar
