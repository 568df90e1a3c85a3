/* A preloaded library with which connections within a site bypass the relays of the emulated network.
 *
 * Node n of site s listens on 127.20.s.n, and advertises its relay at 127.30.s.n (see chaos/live/src/net/proxy.rs). A
 * relay within a site adds no latency, but would take CPU time from a benchmark. */

#define _DEFAULT_SOURCE
#include <netinet/in.h>
#include <sys/syscall.h>
#include <unistd.h>

#define HOSTS 0x7f140000u
#define RELAYS 0x7f1e0000u

int connect(int fd, const struct sockaddr *address, socklen_t length) {
    struct sockaddr_in source;
    struct sockaddr_in target;
    socklen_t source_length = sizeof source;
    if (address->sa_family == AF_INET && getsockname(fd, (struct sockaddr *)&source, &source_length) == 0) {
        target = *(const struct sockaddr_in *)address;
        uint32_t relay = ntohl(target.sin_addr.s_addr);
        uint32_t node = HOSTS | (relay & 0xffff);
        if (relay >> 16 == RELAYS >> 16 && node >> 8 == ntohl(source.sin_addr.s_addr) >> 8) {
            target.sin_addr.s_addr = htonl(node);
            return syscall(SYS_connect, fd, &target, sizeof target);
        }
    }
    return syscall(SYS_connect, fd, address, length);
}
