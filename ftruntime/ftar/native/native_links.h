// Connections, and the writes that are under way on them. Both outlive a round.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <set>

#include "transport.h"

namespace ftar {

class Links {
 public:
  explicit Links(std::unique_ptr<Transport> transport) : transport_(std::move(transport)) {}

  ~Links() {
    while (!links_.empty()) cut(links_.begin()->first);
  }

  Transport* transport() { return transport_.get(); }
  bool is_up(Member peer) const { return links_.count(peer); }

  void connect(Member peer, const std::string& card) {
    if (is_up(peer) && links_[peer].card == card) return;
    if (transport()->connect(peer, card))
      links_[peer].card = card;
    else
      cut(peer);
  }

  // A connection that failed once refuses everything, so any failure ends it.
  void cut(Member peer) {
    auto link = links_.extract(peer);
    if (!link) return;
    for (const Write& write : link.mapped().writes) {
      if (write.handle) transport()->release(write.handle);
      cut_rounds_.insert(write.round);
    }
    transport()->disconnect(peer);
  }

  void send(Member peer, std::string_view message) {
    if (is_up(peer) && !transport()->send(peer, message)) cut(peer);
  }

  void write(Member peer, int64_t round, const Copy& copy) {
    void* handle = copy.bytes ? transport()->write(peer, copy) : nullptr;
    links_.at(peer).writes.push_back({round, handle});
    if (copy.bytes && !handle) cut(peer);
  }

  // Retires the writes that are complete, oldest first. Returns how many of them belong to `round`.
  int64_t retire(int64_t round) {
    int64_t count = 0;
    for (auto& [peer, link] : links_) {
      for (; !link.writes.empty(); link.writes.pop_front()) {
        const Write& write = link.writes.front();
        Outcome outcome = write.handle ? transport()->test(write.handle) : DONE;
        if (outcome == PENDING) break;
        if (outcome == FAILED) {
          cut(peer);
          return count;
        }
        if (write.handle) transport()->release(write.handle);
        count += write.round == round;
      }
    }
    return count;
  }

  // Returns the outcome of an ended round's writes. FAILED is reported once: those bytes may arrive at any time.
  Outcome outcome(int64_t round) {
    if (cut_rounds_.erase(round)) return FAILED;
    for (const auto& [peer, link] : links_)
      for (const Write& write : link.writes)
        if (write.round == round) return PENDING;
    return DONE;
  }

 private:
  struct Write {
    int64_t round;
    void* handle;  // null for an empty chunk
  };
  struct Link {
    std::string card;
    std::deque<Write> writes;
  };

  std::unique_ptr<Transport> transport_;
  std::map<Member, Link> links_;
  std::set<int64_t> cut_rounds_;
};

}  // namespace ftar
