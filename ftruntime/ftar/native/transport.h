// What the native polling loop needs of a network. One thread calls at a time.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace ftar {

using Member = std::pair<int64_t, int64_t>;  // replica, incarnation
enum Outcome : int64_t { FAILED = -1, DONE = 0, PENDING = 1 };

struct Copy {
  int64_t source, target, bytes, target_device;
};

struct Transport {
  virtual ~Transport() = default;
  // Makes memory a source and a target of writes for the transport's lifetime. Changes the card.
  virtual bool add_memory(int64_t address, int64_t bytes) = 0;
  virtual std::string card() = 0;
  // Called again with a later card, it learns the memory that the peer has added.
  virtual bool connect(Member peer, const std::string& card) = 0;
  virtual void disconnect(Member peer) = 0;
  // Messages may overtake each other.
  virtual bool send(Member peer, std::string_view message) = 0;
  virtual void receive(std::vector<std::string>& messages) = 0;
  // Starts a one-sided write; null if it failed. DONE means that the bytes are in the peer's memory.
  virtual void* write(Member peer, const Copy& copy) = 0;
  virtual Outcome test(void* write) = 0;
  // Bytes of a write that is released before it is DONE may still arrive.
  virtual void release(void* write) = 0;
};

}  // namespace ftar
