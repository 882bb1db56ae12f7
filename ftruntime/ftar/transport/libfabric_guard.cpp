// Bounds the time for which nixl's libfabric plug-in can wait for one peer (see libfabric.py).
//
// libfabric answers "try again" for as long as it cannot reach a peer, and leaves it to its caller to give up.
// The plug-in never does. So this library takes the place of fi_fabric, follows the plug-in's objects down to
// its endpoints, and there turns an answer that has lasted for LIMIT_MS into an error.
#include <dlfcn.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstring>
#include <map>
#include <mutex>
#include <set>

namespace {

using Clock = std::chrono::steady_clock;
std::atomic<int> guarded_endpoints;

// Gives an object its own copy of its provider's table of functions, behind a pointer to the original.
// The library's table may be longer than that of the headers. Nothing frees a copy: a process has a few.
template <class Table>
Table& patch(Table*& table) {
  size_t bytes = std::max(table->size, sizeof(Table));
  auto block = static_cast<Table**>(operator new(sizeof(Table*) + bytes));
  block[0] = table;
  table = static_cast<Table*>(std::memcpy(block + 1, table, table->size));
  return *table;
}

template <class Table>
Table& original(Table* copy) {
  return *reinterpret_cast<Table**>(copy)[-1];
}

// A peer that has timed out keeps its entry until it accepts something, so only the first call waits for it.
ssize_t bounded(fid_ep* endpoint, fi_addr_t peer, ssize_t status) {
  static auto& mutex = *new std::mutex;  // never destroyed, because nixl's thread may outlive main
  static auto& refused_since = *new std::map<std::pair<fid_ep*, fi_addr_t>, Clock::time_point>;
  std::lock_guard lock(mutex);
  if (status != -FI_EAGAIN) {
    refused_since.erase({endpoint, peer});
    return status;
  }
  auto since = refused_since.try_emplace({endpoint, peer}, Clock::now()).first->second;
  return Clock::now() - since < std::chrono::milliseconds(LIMIT_MS) ? status : -FI_ETIMEDOUT;
}

ssize_t send_data(fid_ep* endpoint, const void* buffer, size_t bytes, void* descriptor, uint64_t data,
                  fi_addr_t peer, void* context) {
  auto send = original(endpoint->msg).senddata;
  return bounded(endpoint, peer, send(endpoint, buffer, bytes, descriptor, data, peer, context));
}

ssize_t write_message(fid_ep* endpoint, const fi_msg_rma* message, uint64_t flags) {
  return bounded(endpoint, message->addr, original(endpoint->rma).writemsg(endpoint, message, flags));
}

// Providers recognise a kind of domain by the address of its table, so a domain cannot have a copy. Its
// provider's table is changed instead, and the domains of others pass through.
auto& domains_mutex = *new std::mutex;
auto& own_domains = *new std::set<fid_domain*>;
auto& openers = *new std::map<fi_ops_domain*, decltype(fi_ops_domain::endpoint)>;

int open_endpoint(fid_domain* domain, fi_info* info, fid_ep** endpoint, void* context) {
  std::unique_lock lock(domains_mutex);
  auto open = openers.at(domain->ops);
  bool is_own = own_domains.erase(domain);  // the plug-in opens one endpoint in each
  lock.unlock();
  int error = open(domain, info, endpoint, context);
  if (error || !is_own) return error;
  patch((*endpoint)->msg).senddata = send_data;
  patch((*endpoint)->rma).writemsg = write_message;
  ++guarded_endpoints;
  return 0;
}

int open_domain(fid_fabric* fabric, fi_info* info, fid_domain** domain, void* context) {
  fabric->ops = &original(fabric->ops);  // and one domain in each fabric
  if (int error = fabric->ops->domain(fabric, info, domain, context)) return error;
  std::lock_guard lock(domains_mutex);
  own_domains.insert(*domain);
  fi_ops_domain* table = (*domain)->ops;
  if (openers.try_emplace(table, table->endpoint).second) table->endpoint = open_endpoint;
  return 0;
}

}  // namespace

extern "C" int fi_fabric(fi_fabric_attr* attributes, fid_fabric** fabric, void* context) {
  static void* library = dlopen("libfabric.so.1", RTLD_NOW);
  static auto open = reinterpret_cast<decltype(&fi_fabric)>(dlsym(library, "fi_fabric"));
  if (int error = open(attributes, fabric, context)) return error;
  // Other users of libfabric, such as NCCL's plug-in, and its layered providers must get what they expect.
  Dl_info caller;
  if (dladdr(__builtin_return_address(0), &caller) && std::strstr(caller.dli_fname, "libplugin_LIBFABRIC"))
    patch((*fabric)->ops).domain = open_domain;
  return 0;
}

extern "C" int ftar_guarded_endpoints() { return guarded_endpoints; }
