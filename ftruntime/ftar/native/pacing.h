// How long the polling loop sleeps while a round has chunks under way.
#pragma once

#include <algorithm>
#include <chrono>

namespace ftar {

// After a move the thread spins, and then sleeps for a quarter of the time that it has been idle. On a CPU, where
// `gpu_chunk_bytes` is 0, it soon leaves the core to a neighbour or a data loader. Beside a GPU a sleep would leave
// the NIC idle, so it spins for as long as a chunk takes at 100 Gbit/s.
inline std::chrono::nanoseconds sleep_after(std::chrono::nanoseconds idle, std::chrono::nanoseconds longest,
                                            int64_t gpu_chunk_bytes) {
  using namespace std::chrono_literals;
  return idle <= 40us + gpu_chunk_bytes * 1us / 12'500 ? 0ns : std::min(idle / 4, longest);
}

}  // namespace ftar
