// Keeps UCX's error messages out of the log, which a dead neighbour would fill, and remembers the first one.
// nixl passes on only a status, such as NIXL_ERR_BACKEND.
#pragma once

#include <dlfcn.h>

#include <cstdarg>
#include <cstdio>
#include <mutex>

namespace ftar::ucx_log {

enum Level { FATAL, ERROR, WARN, DIAG, NONE };  // as ucs_log_level_t
enum Handled { STOP, CONTINUE };

inline std::mutex mutex;
inline Level kept_level = NONE;
inline char kept[400];

inline Handled keep(const char*, unsigned, const char*, int level, const void*, const char* format, va_list values) {
  if (level == FATAL || level > DIAG) return CONTINUE;
  std::lock_guard guard(mutex);
  if (level < kept_level) {
    kept_level = Level(level);
    std::vsnprintf(kept, sizeof kept, format, values);
  }
  return STOP;
}

inline void capture(const char* library) {
  static std::once_flag once;
  std::call_once(once, [&] {
    void* ucx = dlopen(library, RTLD_NOW);
    auto push = reinterpret_cast<void (*)(decltype(&keep))>(dlsym(ucx, "ucs_log_push_handler"));
    auto set = reinterpret_cast<int (*)(const char*, const char*)>(dlsym(ucx, "ucs_global_opts_set_value"));
    if (!push || !set) return;
    push(keep);
    set("LOG_LEVEL", "diag");
  });
}

// Copies the first of the most severe messages since the last call into `text`, if there is one.
inline void take(char* text, size_t bytes) {
  std::lock_guard guard(mutex);
  if (kept_level != NONE) std::snprintf(text, bytes, "UCX: %s", kept);
  kept_level = NONE;
}

}  // namespace ftar::ucx_log
