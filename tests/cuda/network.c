// Cuts the UCX of the replicas that STAND_IN_CUT lists off from all others, as a wrong NIC would. Other
// connections work. Each listening port is noted in a file of the working directory.
#include "stand_in.h"

#include <errno.h>
#include <netinet/in.h>

static char* file_of(const void* address, char* name) {
  sprintf(name, "port-%d", ntohs(((const struct sockaddr_in*)address)->sin_port));
  return name;
}

__attribute__((weak)) int listen(int socket, int backlog) {
  int status = ((int (*)(int, int))dlsym(RTLD_NEXT, "listen"))(socket, backlog);
  struct sockaddr_storage own;
  char name[32];
  if (status || !getenv("STAND_IN_CUT") || !getenv("FTHSDP_REPLICA")) return status;
  getsockname(socket, (struct sockaddr*)&own, &(socklen_t){sizeof own});
  unlink(file_of(&own, name));
  return symlink(getenv("FTHSDP_REPLICA"), name) && errno != EEXIST ? -1 : 0;
}

__attribute__((weak)) int connect(int socket, const struct sockaddr* target, socklen_t bytes) {
  const char *cut = getenv("STAND_IN_CUT"), *own = getenv("FTHSDP_REPLICA");
  char name[32], other;
  Dl_info from;
  if (cut && own && dladdr(__builtin_return_address(0), &from) && strstr(from.dli_fname, "libucs") &&
      readlink(file_of(target, name), &other, 1) == 1 && !strchr(cut, *own) != !strchr(cut, other)) {
    errno = EHOSTUNREACH;
    return -1;
  }
  return ((int (*)(int, const void*, socklen_t))dlsym(RTLD_NEXT, "connect"))(socket, target, bytes);
}
