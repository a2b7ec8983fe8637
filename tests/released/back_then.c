// A library for LD_PRELOAD that puts a program into the surroundings in which a release wrote its data. The wall clock is
// set back by $SECONDS_BACK, and a connection to a port N goes to $PORT_N if that variable is set.
//
// libfaketime cannot do this, because it hangs in the memory allocator of Redis.

#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int status = syscall(SYS_clock_gettime, clock, now);
    const char *back = getenv("SECONDS_BACK");
    if (status == 0 && back && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec -= atoll(back);
    return status;
}

int gettimeofday(struct timeval *now, void *zone) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    *now = (struct timeval){exact.tv_sec, exact.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy) *copy = now.tv_sec;
    return now.tv_sec;
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    if (address->sa_family != AF_INET) return syscall(SYS_connect, socket, address, length);
    struct sockaddr_in to = *(const struct sockaddr_in *)address;
    char variable[16];
    snprintf(variable, sizeof variable, "PORT_%d", ntohs(to.sin_port));
    const char *port = getenv(variable);
    if (port) to.sin_port = htons(atoi(port));
    return syscall(SYS_connect, socket, &to, sizeof to);
}
