// Adds up the time of calls, to tell the polling loop's own cost from its transport's.
#pragma once

#include <chrono>
#include <cstdint>

namespace ftar {

using Clock = std::chrono::steady_clock;

// Elapsed time, which includes preemption: reading a thread's CPU clock costs more than most of these calls.
struct Stopwatch {
  bool enabled = false;
  int64_t total_ns = 0;

  int64_t now_ns() const { return enabled ? std::chrono::nanoseconds(Clock::now().time_since_epoch()).count() : 0; }
};

// `Timed(object, stopwatch)->call()` adds the time until the end of that expression.
template <class Object>
class Timed {
 public:
  Timed(Object& object, Stopwatch& stopwatch) : object_(object), stopwatch_(stopwatch) {}
  Timed(const Timed&) = delete;
  ~Timed() { stopwatch_.total_ns += stopwatch_.now_ns() - began_ns_; }

  Object* operator->() const { return &object_; }

 private:
  Object& object_;
  Stopwatch& stopwatch_;
  const int64_t began_ns_ = stopwatch_.now_ns();
};

}  // namespace ftar
