/* A relay that sends the messages of a quorum request and does nothing else; see relay.py.
 *
 *     relay              a replica: echoes its input
 *     relay PORT...      a coordinator of the three replicas at these ports
 *
 * Both print their port, and serve one connection until it closes. */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { REPLICAS = 3, QUORUM = 2, CLIENT = REPLICAS };

typedef struct {
    uint32_t number;
    uint8_t is_put, content[123];
} Message;

static int checked(int result) {
    if (result >= 0) return result;
    perror("relay");
    exit(1);
}

static int without_delay(int fd) {
    checked(setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)));
    return fd;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){AF_INET, htons((uint16_t)port), {htonl(INADDR_LOOPBACK)}, {0}};
}

static int connect_to(int port) {
    struct sockaddr_in address = loopback(port);
    int fd = checked(socket(AF_INET, SOCK_STREAM, 0));
    checked(connect(fd, (struct sockaddr *)&address, sizeof address));
    return without_delay(fd);
}

static int accept_one(void) {
    struct sockaddr_in address = loopback(0);
    int fd = checked(socket(AF_INET, SOCK_STREAM, 0));
    checked(bind(fd, (struct sockaddr *)&address, sizeof address));
    checked(listen(fd, 1));
    checked(getsockname(fd, (struct sockaddr *)&address, &(socklen_t){sizeof address}));
    printf("%d\n", ntohs(address.sin_port));
    fflush(stdout);
    return without_delay(checked(accept(fd, NULL, NULL)));
}

static void send_to(int fd, const Message *message) {
    checked((int)send(fd, message, sizeof *message, 0));
}

int main(int count, char **arguments) {
    int fds[REPLICAS + 1], epoll = checked(epoll_create1(0)), replies = 0;
    int is_replica = count != 1 + REPLICAS;
    for (int i = is_replica ? CLIENT : 0; i <= CLIENT; i++) {
        fds[i] = i == CLIENT ? accept_one() : connect_to(atoi(arguments[1 + i]));
        checked(epoll_ctl(epoll, EPOLL_CTL_ADD, fds[i], &(struct epoll_event){EPOLLIN, {.fd = i}}));
    }
    for (uint32_t current = 0;;) {
        struct epoll_event events[REPLICAS + 1];
        int ready = epoll_wait(epoll, events, REPLICAS + 1, -1);
        for (int e = 0; e < ready; e++) {
            Message message;
            int from = events[e].data.fd;
            if (recv(fds[from], &message, sizeof message, MSG_WAITALL) != sizeof message) return 0;
            if (is_replica) {
                send_to(fds[CLIENT], &message);
            } else if (from == CLIENT) {
                current = message.number;
                replies = 0;
                for (int i = 0; i < (message.is_put ? 1 : REPLICAS); i++) send_to(fds[i], &message);
            } else if (message.number == current && ++replies == QUORUM) {
                send_to(fds[CLIENT], &message);
            } else if (message.number == current && replies == 1 && message.is_put) {
                for (int i = 1; i < REPLICAS; i++) send_to(fds[i], &message);
            }
        }
    }
}
