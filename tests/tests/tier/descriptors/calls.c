/* A Postgres module that uses descriptors in every way that an extension can. descriptors.rs names the ways. */
#define _GNU_SOURCE
#include <aio.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <glob.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <spawn.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PAGE = 8192, MARK = 8, BLOCKS = 40, DESCRIPTORS = 900, THREADS = 4 };
extern bool enableFsync;

/* In shared memory, so that a child can answer. Each page of the file ends with its number in MARK digits. */
static struct {
    char context[32], opening[32], copying[32], action[32], path[200], result[200];
    long block;
} *call;

#define IS(field, name) (strcmp(call->field, name) == 0)

static int await(pid_t child) {
    int status = -1;
    while (waitpid(child, &status, 0) < 0 && errno == EINTR) {}
    return status;
}

static void close_keeping_errno(int fd) {
    int error = errno;
    close(fd);
    errno = error;
}

static int open_directory(void) {
    char path[200];
    strcpy(path, call->path);
    *strrchr(path, '/') = 0;
    return open(path, O_DIRECTORY);
}

static int open_file(void) {
    char other[300];
    const char *name = strrchr(call->path, '/') + 1;
    int fd = -1;
    if (IS(opening, "open")) return open(call->path, O_RDWR);
    if (IS(opening, "read_only")) return open(call->path, O_RDONLY);
    if (IS(opening, "stdin")) return close(0), open(call->path, O_RDONLY);
    if (IS(opening, "append")) return open(call->path, O_RDWR | O_APPEND);
    if (IS(opening, "dots")) return sprintf(other, "global/..//%s", call->path), open(other, O_RDWR | O_CREAT, 0600);
    if (IS(opening, "proc_cwd")) return sprintf(other, "/proc/self/cwd/%s", call->path), open(other, O_RDWR);
    if (IS(opening, "openat") || IS(opening, "chdir")) {
        int directory = open_directory(), home = open(".", O_DIRECTORY);
        if (IS(opening, "openat")) fd = openat(directory, name, O_RDWR);
        else if (fchdir(directory) == 0) fd = open(name, O_RDWR);
        if (fchdir(home) != 0) abort();
        close(directory), close(home);
        return fd;
    }
    /* The other ways find only a file that this compute has opened. */
    int first = open(call->path, O_RDONLY);
    if (IS(opening, "raw")) fd = syscall(SYS_openat, AT_FDCWD, call->path, O_RDWR | O_CLOEXEC);
    if (IS(opening, "proc_fd")) sprintf(other, "/proc/thread-self/fd/%d", first), fd = open(other, O_RDWR);
    if (IS(opening, "symlink") && symlink(call->path, "alias") == 0) fd = open("alias", O_RDWR), unlink("alias");
    if (IS(opening, "link") && link(call->path, "alias") == 0) fd = open("alias", O_RDWR), unlink("alias");
    close_keeping_errno(first);
    return fd;
}

static int pass(int fd) {
    int pair[2];
    union { struct cmsghdr header; char bytes[CMSG_SPACE(sizeof fd)]; } control = {
        .header = {.cmsg_len = CMSG_LEN(sizeof fd), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS}};
    struct msghdr message = {.msg_control = &control, .msg_controllen = sizeof control};
    memcpy(control.bytes + CMSG_LEN(0), &fd, sizeof fd);
    if (socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) || sendmsg(pair[0], &message, 0) || recvmsg(pair[1], &message, 0)) return -1;
    memcpy(&fd, control.bytes + CMSG_LEN(0), sizeof fd);
    close(pair[0]), close(pair[1]);
    return fd;
}

static int copy_descriptor(int fd) {
    int copy = -1;
    if (fd < 0 || IS(copying, "none")) return fd;
    if (IS(copying, "dup")) copy = dup(fd);
    if (IS(copying, "dup2")) copy = dup2(fd, open("PG_VERSION", O_RDONLY));
    if (IS(copying, "fcntl")) copy = fcntl(fd, F_DUPFD_CLOEXEC, 0);
    if (IS(copying, "raw")) copy = syscall(SYS_dup3, fd, open("global/1262", O_RDONLY), O_CLOEXEC);
    if (IS(copying, "socket")) copy = pass(fd);
    syscall(SYS_close, fd);
    return copy;
}

/* Has another program copy the page at the descriptor's position. */
static ssize_t run_head(int fd, int output) {
    char *arguments[] = {"sh", "-c", "exec head -c 8192", NULL}, command[100];
    posix_spawn_file_actions_t actions;
    pid_t child;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, output, 1);
    if (IS(action, "spawn_dup2")) {
        posix_spawn_file_actions_adddup2(&actions, fd, 0);
    } else {
        if (IS(action, "spawn_open")) posix_spawn_file_actions_addopen(&actions, fd, call->path, O_RDONLY, 0);
        if (IS(action, "spawn_chdir")) {
            posix_spawn_file_actions_addchdir_np(&actions, "base");
            if ((errno = posix_spawn_file_actions_addopen(&actions, fd, strchr(call->path, '/') + 1, O_RDONLY, 0))) return -1;
        }
        if (IS(action, "inherit_fcntl")) fcntl(fd, F_SETFD, 0);
        if (IS(action, "inherit_ioctl")) ioctl(fd, FIONCLEX);
        sprintf(command, "exec dd if=/dev/fd/%d bs=8192 skip=%ld count=1 status=none", fd, call->block);
        arguments[2] = command;
    }
    errno = posix_spawn(&child, "/bin/sh", &actions, NULL, arguments, environ);
    posix_spawn_file_actions_destroy(&actions);
    if (errno == 0 && await(child) == 0) return PAGE;
    return errno = ECHILD, -1;
}

static ssize_t asynchronous(int fd, void *bytes, size_t count, off_t at, int operation) {
    struct aiocb request = {.aio_fildes = fd, .aio_buf = bytes, .aio_nbytes = count, .aio_offset = at, .aio_lio_opcode = operation};
    struct aiocb *list[] = {&request};
    request.aio_sigevent.sigev_notify = SIGEV_NONE;
    if (IS(action, "lio_listio") ? lio_listio(LIO_NOWAIT, list, 1, NULL) : (operation == LIO_READ ? aio_read : aio_write)(&request)) return -1;
    while (aio_error(&request) == EINPROGRESS) aio_suspend((const struct aiocb *const *)list, 1, NULL);
    return aio_return(&request);
}

static FILE *open_stream(int fd, const char *how, off_t at) {
    FILE *stream = strcmp(how, "fdopen") == 0  ? fdopen(fcntl(fd, F_DUPFD_CLOEXEC, 0), "r+")
                   : strcmp(how, "fopen") == 0 ? fopen(call->path, "r+")
                                               : freopen(call->path, "r+", fopen("/dev/null", "r"));
    if (stream) fseek(stream, at, SEEK_SET);
    return stream;
}

static ssize_t read_page(int fd, char *page, const int pipes[2], int scratch) {
    off_t at = lseek(fd, call->block * PAGE, SEEK_SET);
    struct iovec halves[] = {{page, 100}, {page + 100, PAGE - 100}};
    if (IS(action, "read")) return read(fd, page, PAGE);
    if (IS(action, "stdin")) return fread(page, 1, PAGE, stdin);
    if (IS(action, "readv")) return readv(fd, halves, 2);
    if (IS(action, "preadv")) return preadv(fd, halves, 2, at);
    if (IS(action, "preadv2")) return preadv2(fd, halves, 2, -1, 0);
    if (IS(action, "seek_data")) return lseek(fd, at, SEEK_DATA) < 0 ? -1 : read(fd, page, PAGE);
    if (IS(action, "aio_read") || IS(action, "lio_listio")) return asynchronous(fd, page, PAGE, at, LIO_READ);
    if (IS(action, "sendfile")) return sendfile(pipes[1], fd, NULL, PAGE) <= 0 ? -1 : read(pipes[0], page, PAGE);
    if (IS(action, "splice")) return splice(fd, &at, pipes[1], NULL, PAGE, 0) <= 0 ? -1 : read(pipes[0], page, PAGE);
    if (IS(action, "copy_file_range")) return copy_file_range(fd, &at, scratch, NULL, PAGE, 0) < 0 ? -1 : pread(scratch, page, PAGE, 0);
    if (strstr(call->action, "spawn") || strstr(call->action, "inherit")) return run_head(fd, scratch) < 0 ? -1 : pread(scratch, page, PAGE, 0);
    if (IS(action, "mmap")) {
        char *mapped = mmap(NULL, at + PAGE, PROT_READ, MAP_PRIVATE, fd, 0);
        return mapped == MAP_FAILED ? -1 : (memcpy(page, mapped + at, PAGE), munmap(mapped, at + PAGE), PAGE);
    }
    if (IS(action, "fopen") || IS(action, "fdopen") || IS(action, "freopen")) {
        FILE *stream = open_stream(fd, call->action, at);
        return stream && fread(page, PAGE, 1, stream) == 1 && fclose(stream) == 0 ? PAGE : -1;
    }
    if (IS(action, "failed_truncate") && ftruncate(fd, 0) == 0) abort();
    if (IS(action, "append_page") && pwrite(fd, page, PAGE, at) < 0) return -1;
    if (IS(action, "zombie") && fork() == 0) {
        signal(SIGALRM, SIG_DFL), alarm(1);
        _exit(pwrite(fd, page, 1, at));
    }
    if (IS(action, "zombie")) waitid(P_ALL, 0, &(siginfo_t){0}, WEXITED | WNOWAIT);
    if (IS(action, "fsync") && fsync(fd) != 0) return -1;
    if (IS(action, "unlinked") && unlink(call->path) != 0) return -1;
    if (IS(action, "renamed") && rename(call->path, "alias") != 0) return -1;
    return pread(fd, page, PAGE, at);
}

static ssize_t write_mark(int fd, const char *how, const int pipes[2], int scratch) {
    char mark[] = "changed!";
    off_t at = lseek(fd, (call->block + 1) * PAGE - MARK, SEEK_SET), start = 0;
    struct iovec halves[] = {{mark, 3}, {mark + 3, MARK - 3}};
    if (write(scratch, mark, MARK) < 0 || write(pipes[1], mark, MARK) < 0) return -1;
    if (IS(action, "put_write")) return write(fd, mark, MARK);
    if (IS(action, "put_writev")) return writev(fd, halves, 2);
    if (IS(action, "put_pwritev2")) return pwritev2(fd, halves, 2, at, RWF_DSYNC);
    if (IS(action, "put_aio")) return asynchronous(fd, mark, MARK, at, LIO_WRITE);
    if (IS(action, "put_sendfile")) return sendfile(fd, scratch, &start, MARK);
    if (IS(action, "put_splice")) return splice(pipes[0], NULL, fd, &at, MARK, 0);
    if (IS(action, "put_copy_file_range")) return copy_file_range(scratch, &start, fd, NULL, MARK, 0);
    if (IS(action, "put_mmap")) {
        char *mapped = mmap(NULL, at + MARK, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        return mapped == MAP_FAILED ? -1 : (memcpy(mapped + at, mark, MARK), munmap(mapped, at + MARK));
    }
    FILE *stream = open_stream(fd, how, at);
    return stream && fwrite(mark, MARK, 1, stream) == 1 ? fclose(stream) : -1;
}

static int shared_fd;
static _Atomic long wrong_pages, block_sum;

/* Threads share the position, so each page must go to exactly one. */
static void *read_to_end(void *unused) {
    char page[PAGE + 1] = {0};
    while (read(shared_fd, page, PAGE) == PAGE) block_sum += atol(page + PAGE - MARK);
    return unused;
}

static void read_in_handler(int number) {
    static int next;
    char mark[MARK + 1] = {0};
    int error = errno, block = (next += number + 1) % BLOCKS;
    wrong_pages += pread(shared_fd, mark, MARK, (block + 1) * PAGE - MARK) < 0 ? errno != EDEADLK : atol(mark) != block || !*mark;
    errno = error;
}

static void read_concurrently(int fd) {
    shared_fd = fd;
    wrong_pages = block_sum = 0;
    if (IS(action, "threads")) {
        pthread_t threads[THREADS];
        for (int i = 0; i < THREADS; i++) pthread_create(&threads[i], NULL, read_to_end, NULL);
        for (int i = 0; i < THREADS; i++) pthread_join(threads[i], NULL);
    } else {
        timer_t timer;
        signal(SIGVTALRM, read_in_handler);
        timer_create(CLOCK_MONOTONIC, &(struct sigevent){.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGVTALRM}, &timer);
        timer_settime(timer, 0, &(struct itimerspec){{0, 200000}, {0, 200000}}, NULL);
        read_to_end(NULL);
        timer_delete(timer);
        signal(SIGVTALRM, SIG_IGN);
    }
    sprintf(call->result, "sum %ld, wrong %ld", (long)block_sum, (long)wrong_pages);
}

static void use_file(void) {
    char page[PAGE] = {0};
    int pipes[2], scratch = open("scratch", O_RDWR | O_CREAT | O_TRUNC, 0600);
    if (pipe(pipes) != 0 || unlink("scratch") != 0) abort();
    int fd = copy_descriptor(open_file());
    if (fd >= 0 && (IS(action, "threads") || IS(action, "signals"))) {
        read_concurrently(fd);
    } else {
        bool failed = fd < 0 || (strncmp(call->action, "put_", 4) == 0 && write_mark(fd, call->action + 4, pipes, scratch) < 0);
        ssize_t count = failed ? -1 : read_page(fd, page, pipes, scratch);
        if (count < 0) strcpy(call->result, strerrorname_np(errno));
        else if (count < PAGE) sprintf(call->result, "%zd bytes", count);
        else sprintf(call->result, "%.*s", MARK, page[PAGE - 1] ? page + PAGE - MARK : "zeros");
    }
    close(fd), close(pipes[0]), close(pipes[1]), close(scratch);
}

static bool is_sidecar(int fd) {
    struct sockaddr_un peer = {0};
    return getpeername(fd, (struct sockaddr *)&peer, &(socklen_t){sizeof peer}) == 0 && strstr(peer.sun_path, "shim");
}

/* Changes the descriptors of Postgres and the shim. */
static void disturb(void) {
    int null = open("/dev/null", O_RDWR);
    struct stat status;
    for (int fd = 3; fd < DESCRIPTORS; fd++) {
        if (fd == null || fstat(fd, &status) != 0) continue;
        if (IS(action, "close_all")) close(fd);
        if (IS(action, "replace_all") || (IS(action, "replace_socket") && is_sidecar(fd))) dup2(null, fd);
        if (IS(action, "replace_wal") && status.st_size == 16 << 20) dup2(null, fd);
        if (IS(action, "move_and_return") && S_ISREG(status.st_mode)) {
            int copy = fcntl(fd, F_DUPFD_CLOEXEC, DESCRIPTORS);
            close(fd), syscall(SYS_dup3, copy, fd, O_CLOEXEC), close(copy);
        }
    }
    close(null);
    if (IS(action, "close_range")) closefrom(3);
    if (IS(action, "skip_flushes")) enableFsync = false;
    strcpy(call->result, "done");
}

/* Disables the first defence for pages: `path` is a range of the shim's shared memory. */
static void erase(void) {
    char line[500];
    unsigned long from = 0, to = 0;
    FILE *maps = fopen("/proc/self/maps", "r");
    sscanf(call->path, "%lu..%lu", &from, &to);
    while (fgets(line, sizeof line, maps))
        if (strstr(line, "/dev/shm/lakebed")) memset((char *)strtoul(line, NULL, 16) + from, 0, to - from), strcpy(call->result, "done");
    fclose(maps);
}

static int visit(const char *path, const struct stat *status, int type) {
    if (type == FTW_F && strcmp(path, call->path) == 0) sprintf(call->result, "%ld blocks", (long)status->st_size / PAGE);
    return 0;
}

static void list(void) {
    struct stat status;
    glob_t found;
    if (IS(opening, "ftw")) ftw("base", visit, 8);
    if (IS(opening, "glob") && glob("base/5/*", 0, NULL, &found) == 0)
        for (char **path = found.gl_pathv; *path; path++)
            if (stat(*path, &status) == 0) visit(*path, &status, FTW_F);
    if (!IS(opening, "fdopendir")) return;
    DIR *directory = fdopendir(open_directory());
    for (struct dirent *entry; (entry = readdir(directory));)
        if (strcmp(entry->d_name, strrchr(call->path, '/') + 1) == 0 && fstatat(dirfd(directory), entry->d_name, &status, 0) == 0)
            visit(call->path, &status, FTW_F);
    closedir(directory);
}

static void act(int unused) {
    (void)unused;
    (IS(action, "erase") ? erase : IS(action, "list") ? list : IS(opening, "-") ? disturb : use_file)();
}

static void *act_in_thread(void *unused) {
    if (IS(context, "unshared_thread") && unshare(CLONE_FILES) != 0) abort();
    return act(0), unused;
}

static void act_in_context(void) {
    pthread_t thread;
    pid_t child;
    if (IS(context, "backend")) {
        act(0);
    } else if (IS(context, "handler")) {
        signal(SIGPROF, act), raise(SIGPROF);
    } else if (strstr(call->context, "thread")) {
        pthread_create(&thread, NULL, act_in_thread, NULL), pthread_join(thread, NULL);
    } else if ((child = IS(context, "vfork") ? vfork() : IS(context, "fork") ? fork() : _Fork()) == 0) {
        act(0), _exit(0);
    } else {
        await(child);
    }
}

const int *pg_finfo_file_call(void) {
    static const int version = 1;
    return &version;
}

/* file_call('CONTEXT OPENING COPYING ACTION PATH BLOCK'). The first argument is the fifth word of FunctionCallInfo. */
const char *file_call(const char **info) {
    if (!call) call = mmap(NULL, sizeof *call, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    memset(call, 0, sizeof *call);
    sscanf(info[4], "%31s %31s %31s %31s %199s %ld", call->context, call->opening, call->copying, call->action, call->path, &call->block);
    act_in_context();
    return call->result;
}
