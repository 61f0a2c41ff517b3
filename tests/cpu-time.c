// Usage: cpu-time PROGRAM [ARGUMENT...]
//
// Runs a compiler or a test, and appends a line to the file $LAKEBED_CPU_TIMES: the processor seconds of the program and all
// its descendants, the elapsed seconds, and its name. Unlike time(1) it counts orphans, such as the Postgres of a killed sidecar.

#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

// Descendants that outlive the program by more than this are not counted.
#define ORPHAN_SECONDS 1.0

static pid_t child;

static void forward(int number) { kill(child, number); }

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double seconds(struct timeval time) { return time.tv_sec + time.tv_usec / 1e6; }

static char **find(char **command, const char *option) {
    while (*command && strcmp(*command, option) != 0) command++;
    return *command ? command : NULL;
}

static void record(char **command, double elapsed) {
    const char *path = getenv("LAKEBED_CPU_TIMES"), *package = getenv("CARGO_PKG_NAME");
    if (!path || !package || find(command, "--list")) return;
    FILE *file = fopen(path, "a");
    if (!file) {
        perror(path);
        return;
    }
    // rustc has --crate-name, and nextest passes --exact. `cargo test` runs all tests of a program at once.
    char **crate = find(command, "--crate-name"), **test = find(command, "--exact");
    const char *name = crate && crate[1] ? crate[1] : test && test[1] ? test[1] : basename(command[0]);
    struct rusage usage;
    getrusage(RUSAGE_CHILDREN, &usage);
    fprintf(file, "%.2f\t%.2f\t%s\t%s%s\n", seconds(usage.ru_utime) + seconds(usage.ru_stime), elapsed, package, name,
            find(command, "--test") ? " (tests)" : "");
    fclose(file);
}

int main(int count, char **arguments) {
    if (count < 2) {
        fputs("usage: cpu-time PROGRAM [ARGUMENT...]\n", stderr);
        return 2;
    }
    char **command = arguments + 1;
    double began = now();
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    child = fork();
    if (child == 0) execvp(command[0], command);
    if (child <= 0) {
        perror(command[0]);
        return 127;
    }
    // A test that is stopped for taking too long is recorded too.
    signal(SIGTERM, forward);
    int status;
    for (pid_t ended; (ended = wait(&status)) != child;) {
        if (ended < 0 && errno != EINTR) {
            perror("wait");
            return 127;
        }
    }
    signal(SIGTERM, SIG_DFL);
    double ended = now();
    for (pid_t orphan; (orphan = waitpid(-1, NULL, WNOHANG)) >= 0 && now() - ended < ORPHAN_SECONDS;) {
        if (orphan == 0) usleep(5000);
    }
    record(command, ended - began);
    if (WIFEXITED(status)) return WEXITSTATUS(status);
    raise(WTERMSIG(status));
    return 128 + WTERMSIG(status);
}
