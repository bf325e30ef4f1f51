"""Writes every frame on the hosts' links to stdout, until it is killed. It runs at the switch."""

import socket
import sys

ALL_PROTOCOLS, SO_RCVBUFFORCE = 3, 33

with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS)) as links:
    links.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 27)
    print("ready", file=sys.stderr, flush=True)
    while True:
        sys.stdout.buffer.write(links.recv(1 << 17))
        sys.stdout.buffer.flush()
