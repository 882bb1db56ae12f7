// The kernel's operations on a CPU, with the bits of kernels.py. FTAR_* constants come from flags.py.
#pragma once

#include <cstdint>
#include <cstring>

namespace ftar {

// An entry of the kernel's queue. Offsets count units: as many elements as FTAR_UNIT bytes of gradient hold.
struct Operation {
  int64_t received = FTAR_ABSENT, own = FTAR_ABSENT, sent = FTAR_ABSENT, kept = FTAR_ABSENT;
  int64_t elements = 0;
};

struct Addresses {
  int64_t received, own, sent, kept;
};

struct Bfloat16 {
  uint16_t bits;

  explicit Bfloat16(float value) {  // to the nearest, ties to even
    uint32_t wide;
    std::memcpy(&wide, &value, sizeof wide);
    bits = (value == value ? wide + 0x7FFF + ((wide >> 16) & 1) : 0x7FC00000) >> 16;
  }

  operator float() const {
    uint32_t wide = uint32_t{bits} << 16;
    float value;
    std::memcpy(&value, &wide, sizeof value);
    return value;
  }
};

template <class Gradient, class Wire>
void run_on_host(const Operation& operation, const Addresses& base) {
  constexpr int64_t unit = FTAR_UNIT / sizeof(Gradient);
  auto wire = [](int64_t at, int64_t units) {
    return units < 0 ? nullptr : reinterpret_cast<Wire*>(at) + units * unit;
  };
  auto gradient = [](int64_t at, int64_t units) {
    return units < 0 ? nullptr : reinterpret_cast<Gradient*>(at) + units * unit;
  };
  Wire *received = wire(base.received, operation.received), *sent = wire(base.sent, operation.sent);
  Gradient *own = gradient(base.own, operation.own), *kept = gradient(base.kept, operation.kept);
  const int64_t count = operation.elements;
  auto store = [=](auto result) {
    if (sent)
      for (int64_t i = 0; i < count; ++i) sent[i] = result(i);
    if (kept && sent)
      for (int64_t i = 0; i < count; ++i) kept[i] = Gradient(sent[i]);
    else if (kept)
      for (int64_t i = 0; i < count; ++i) kept[i] = Gradient(result(i));
  };
  if (received && own)
    store([=](int64_t i) { return Wire(float(received[i]) + float(own[i])); });
  else if (received && operation.own == FTAR_ZEROS)
    store([=](int64_t i) { return Wire(float(received[i]) + -0.0f); });
  else if (received)
    store([=](int64_t i) { return received[i]; });
  else if (own)
    store([=](int64_t i) { return Wire(own[i]); });
  else
    store([](int64_t) { return Wire(-0.0f); });
}

}  // namespace ftar
