// A network link with latency, which needs no netem in the kernel.
// Usage: delay FROM TO MICROSECONDS
// Creates two TAP devices, and forwards frames between them until one is deleted. Only the frames from FROM are delayed.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { SLOTS = 256, SECOND = 1000000000 };

struct frame {
    int64_t due;
    ssize_t length;
    char bytes[65536 + 128];
};

static int64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * SECOND + time.tv_nsec;
}

// With segmentation offload, a bulk transfer costs one copy per 64 KiB instead of one per packet.
static int create_tap(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR};
    snprintf(request.ifr_name, IFNAMSIZ, "%s", name);
    int tap = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (tap < 0 || ioctl(tap, TUNSETIFF, &request) || ioctl(tap, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4))
        err(1, "cannot create the TAP device %s", name);
    return tap;
}

static int receive(int tap, struct frame *frame) {
    frame->length = read(tap, frame->bytes, sizeof frame->bytes);
    return frame->length > 0;
}

// A device that is down drops the frame.
static ssize_t deliver(int tap, const struct frame *frame) {
    return write(tap, frame->bytes, frame->length);
}

int main(int argc, char **argv) {
    static struct frame queue[SLOTS], incoming;
    if (argc != 4)
        errx(2, "usage: delay FROM TO MICROSECONDS");
    int from = create_tap(argv[1]), to = create_tap(argv[2]);
    int64_t delay = atoll(argv[3]) * 1000;
    prctl(PR_SET_TIMERSLACK, 1);
    for (uint64_t head = 0, tail = 0;;) {
        int64_t left = 0;
        while (head < tail && (left = queue[head % SLOTS].due - now()) <= 0)
            deliver(to, &queue[head++ % SLOTS]);
        struct timespec timeout = {left / SECOND, left % SECOND};
        struct pollfd taps[] = {{from, tail - head < SLOTS ? POLLIN : 0, 0}, {to, POLLIN, 0}};
        ppoll(taps, 2, head < tail ? &timeout : NULL, NULL);
        if ((taps[0].revents | taps[1].revents) & POLLERR)
            return 0;
        if (taps[0].revents && receive(from, &queue[tail % SLOTS]))
            queue[tail++ % SLOTS].due = now() + delay;
        if (taps[1].revents && receive(to, &incoming))
            deliver(from, &incoming);
    }
}
