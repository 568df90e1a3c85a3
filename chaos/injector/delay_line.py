"""Returns each packet that is routed to a TUN device after a fixed delay. This replaces netem, which many kernels lack.

usage: delay_line.py DEVICE DELAY_MS
"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
TUNSETOFFLOAD = 0x400454D0
# IFF_TUN, IFF_NO_PI and IFF_VNET_HDR
FLAGS = 0x5001
# TUN_F_CSUM and TUN_F_TSO4. With segmentation offload, one system call carries up to 64 KiB.
OFFLOADS = 0x3
PACKET_BYTES_MAX = 66_000


def main():
    delay_s = float(sys.argv[2]) / 1000
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", sys.argv[1].encode(), FLAGS))
    fcntl.ioctl(device, TUNSETOFFLOAD, OFFLOADS)
    print("ready", flush=True)
    # The senders' TCP windows bound this queue.
    packets = collections.deque()
    while True:
        timeout_s = max(0, packets[0][0] - time.monotonic()) if packets else None
        if select.select([device], [], [], timeout_s)[0]:
            packets.append((time.monotonic() + delay_s, os.read(device, PACKET_BYTES_MAX)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(device, packets.popleft()[1])


if __name__ == "__main__":
    main()
