// A transport on nixl's C interface. The wheel has the library but no headers, so it is opened at run time.
#pragma once

#include <dlfcn.h>

#include <cstdlib>
#include <future>
#include <map>
#include <set>
#include <stdexcept>

#include "transport.h"

namespace ftar {

class NixlTransport final : public Transport {
 public:
  // `device` is the index of a GPU, or -1 for host memory. With a `handshake_ms` other than 0 it uses libfabric in
  // place of UCX (transport/libfabric.py). Throws std::runtime_error.
  NixlTransport(const char* library, const char* name, int64_t device, int64_t handshake_ms)
      : library_(open(library)), memory_type_(device >= 0), device_(device >= 0 ? device : 0),
        handshake_ms_(handshake_ms) {
    Handle parameters = nullptr;
    AgentConfig config;
    if (on_libfabric()) {
      config.progress_thread = true;
      config.locking = 0;  // a handshake that was given up would hold the lock
    }
    require(create_configured_agent(name, &config, &agent_), "create an agent");
    require(create_params(&parameters), "create parameters");
    int status = create_backend(agent_, on_libfabric() ? "LIBFABRIC" : "UCX", parameters, &backend_);
    destroy_params(parameters);
    require(status, "start its back end");
    require(create_notif_map(&inbox_), "create a notification map");
    require(create_xfer_dlist(memory_type_, &source_), "create a descriptor list");
    require(create_xfer_dlist(memory_type_, &target_), "create a descriptor list");
  }

  ~NixlTransport() override {
    late_handshakes_.clear();  // waits for them
    while (!agents_.empty()) disconnect(agents_.begin()->first);
    for (Handle region : regions_) {
      deregister_mem(agent_, region, nullptr);
      destroy_reg_dlist(region);
    }
    destroy_xfer_dlist(source_);
    destroy_xfer_dlist(target_);
    destroy_notif_map(inbox_);
    destroy_backend(backend_);
    destroy_agent(agent_);
  }

  bool add_memory(int64_t address, int64_t bytes) override {
    Handle region = nullptr;
    if (create_reg_dlist(memory_type_, &region)) return false;
    if (reg_dlist_add_desc(region, address, bytes, device_, nullptr, 0) ||
        register_mem(agent_, region, nullptr)) {
      destroy_reg_dlist(region);
      return false;
    }
    regions_.push_back(region);
    return true;
  }

  std::string card() override {
    void* data = nullptr;
    size_t bytes = 0;
    if (get_local_md(agent_, &data, &bytes)) return {};
    std::string metadata(static_cast<char*>(data), bytes);
    std::free(data);
    return metadata;
  }

  bool connect(Member peer, const std::string& card) override {
    if (on_libfabric() && !answered_.count(peer)) {
      if (!greet(card)) return false;
      answered_.insert(peer);
    }
    std::string name = add_agent(card);
    if (!name.empty()) agents_[peer] = name;
    return !name.empty();
  }

  void disconnect(Member peer) override {
    auto entry = agents_.extract(peer);
    if (entry && !on_libfabric()) invalidate_remote_md(agent_, entry.mapped().c_str());
  }

  bool send(Member peer, std::string_view message) override {
    return gen_notif(agent_, agents_.at(peer).c_str(), message.data(), message.size(), nullptr) >= 0;
  }

  void receive(std::vector<std::string>& messages) override {
    size_t senders = 0;
    get_notifs(agent_, inbox_, nullptr);  // also drives the transfers
    notif_map_size(inbox_, &senders);
    for (size_t sender = 0; sender < senders; ++sender) {
      const char* name = nullptr;
      const void* data = nullptr;
      size_t bytes = 0;
      notif_map_get_agent_at(inbox_, sender, &name);
      for (size_t index = 0; notif_map_get_notif(inbox_, name, index, &data, &bytes) == 0; ++index)
        messages.emplace_back(static_cast<const char*>(data), bytes);
    }
    if (senders) notif_map_clear(inbox_);
  }

  void* write(Member peer, const Copy& copy) override {
    Handle request = nullptr;
    xfer_dlist_clear(source_);
    xfer_dlist_clear(target_);
    xfer_dlist_add_desc(source_, copy.source, copy.bytes, device_);
    xfer_dlist_add_desc(target_, copy.target, copy.bytes, copy.target_device);
    const char* name = agents_.at(peer).c_str();
    if (create_xfer_req(agent_, WRITE, source_, target_, name, &request, nullptr)) return nullptr;
    if (post_xfer_req(agent_, request, nullptr) >= 0) return request;
    release(request);
    return nullptr;
  }

  Outcome test(void* write) override {
    int status = get_xfer_status(agent_, write);
    return status < 0 ? FAILED : status == 0 ? DONE : PENDING;
  }

  void release(void* write) override {
    release_xfer_req(agent_, write);
    destroy_xfer_req(write);
  }

 private:
  using Handle = void*;
  static constexpr int WRITE = 1;

  // The layout of nixl_capi_agent_config_t. A default agent has a progress thread, which spins on a core for
  // the life of the process, and holds the lock that the polling loop needs.
  struct AgentConfig {
    bool progress_thread = false, listener_thread = false;
    int listener_port = 0;
    int locking = 2;  // reader-writer locks: several threads call, one at a time
    unsigned workers = 1;
    uint64_t progress_delay_us = 0, listener_delay_us = 0;
    bool telemetry = false;
  };

  bool on_libfabric() const { return handshake_ms_ > 0; }

  // Returns the agent's name, or "" if nixl refuses it.
  std::string add_agent(const std::string& card) {
    char* given = nullptr;
    if (load_remote_md(agent_, card.data(), card.size(), &given)) return {};
    std::string name = given;
    std::free(given);
    return name;
  }

  // Does what Handshakes.greet does in transport/libfabric.py.
  bool greet(const std::string& card) {
    if (std::string name = add_agent(card); !name.empty()) {
      auto status = std::async(std::launch::async, [this, name] {
        return agent_make_connection(agent_, name.c_str(), nullptr);
      });
      if (status.wait_for(std::chrono::milliseconds(handshake_ms_)) != std::future_status::ready)
        late_handshakes_.push_back(std::move(status));
      else if (status.get() == 0)
        return true;
    }
    invalidate_remote_md(agent_, add_agent(card).c_str());
    return false;
  }

  static void* open(const char* path) {
    if (void* library = dlopen(path, RTLD_NOW)) return library;
    throw std::runtime_error(dlerror());
  }

  void* symbol(const char* name) {
    if (void* function = dlsym(library_, name)) return function;
    throw std::runtime_error(std::string("this nixl has no ") + name);
  }

  static void require(int status, const char* action) {
    if (status) throw std::runtime_error(std::string("nixl cannot ") + action);
  }

  void* library_;
  int memory_type_;  // 0: host, 1: GPU
  int64_t device_, handshake_ms_;
  std::set<Member> answered_;
  std::vector<std::future<int>> late_handshakes_;  // fewer than the 255 peers that an agent can know
  Handle agent_ = nullptr, backend_ = nullptr, inbox_ = nullptr, source_ = nullptr, target_ = nullptr;
  std::vector<Handle> regions_;
  std::map<Member, std::string> agents_;

// Each returns 0 for success, 1 for "in progress", and a negative number for an error.
#define FUNCTION(name, ...) \
  int (*name)(__VA_ARGS__) = reinterpret_cast<int (*)(__VA_ARGS__)>(symbol("nixl_capi_" #name))
  FUNCTION(create_configured_agent, const char*, const AgentConfig*, Handle*);
  FUNCTION(destroy_agent, Handle);
  FUNCTION(create_params, Handle*);
  FUNCTION(destroy_params, Handle);
  FUNCTION(create_backend, Handle, const char*, Handle, Handle*);
  FUNCTION(destroy_backend, Handle);
  FUNCTION(create_reg_dlist, int, Handle*);
  FUNCTION(reg_dlist_add_desc, Handle, uintptr_t, size_t, uint64_t, const void*, size_t);
  FUNCTION(destroy_reg_dlist, Handle);
  FUNCTION(register_mem, Handle, Handle, Handle);
  FUNCTION(deregister_mem, Handle, Handle, Handle);
  FUNCTION(get_local_md, Handle, void**, size_t*);
  FUNCTION(load_remote_md, Handle, const void*, size_t, char**);
  FUNCTION(agent_make_connection, Handle, const char*, Handle);
  FUNCTION(invalidate_remote_md, Handle, const char*);
  FUNCTION(gen_notif, Handle, const char*, const void*, size_t, Handle);
  FUNCTION(get_notifs, Handle, Handle, Handle);
  FUNCTION(create_notif_map, Handle*);
  FUNCTION(notif_map_size, Handle, size_t*);
  FUNCTION(notif_map_get_agent_at, Handle, size_t, const char**);
  FUNCTION(notif_map_get_notif, Handle, const char*, size_t, const void**, size_t*);
  FUNCTION(notif_map_clear, Handle);
  FUNCTION(destroy_notif_map, Handle);
  FUNCTION(create_xfer_dlist, int, Handle*);
  FUNCTION(xfer_dlist_add_desc, Handle, uintptr_t, size_t, uint64_t);
  FUNCTION(xfer_dlist_clear, Handle);
  FUNCTION(destroy_xfer_dlist, Handle);
  FUNCTION(create_xfer_req, Handle, int, Handle, Handle, const char*, Handle*, Handle);
  FUNCTION(post_xfer_req, Handle, Handle, Handle);
  FUNCTION(get_xfer_status, Handle, Handle);
  FUNCTION(release_xfer_req, Handle, Handle);
  FUNCTION(destroy_xfer_req, Handle);
#undef FUNCTION
};

}  // namespace ftar
