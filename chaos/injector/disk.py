"""A disk: an ext4 file system on a loop device, backed by a sparse file."""

import atexit
import contextlib
import fcntl
import os
import struct

from .system import run

SIZE_BYTES = 16 << 30
BLOCK_BYTES = 4096
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


class Disk:
    def __init__(self, mount_point):
        self.mount_point = mount_point
        self.image = mount_point.with_suffix(".img")
        self.insert_new()

    def insert_new(self):
        self.image.unlink(missing_ok=True)
        run(f"truncate --size {SIZE_BYTES}", self.image)
        run("mkfs.ext4 -m 0 -J size=16 -E lazy_journal_init", self.image)
        self._mount()

    def fail(self):
        """Discards the writes that are not synced, as a power failure does. Further operations fail with EIO."""
        directory = os.open(self.mount_point, os.O_RDONLY)
        fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(directory)

    def remount(self):
        """Replays the journal after `fail`. No file may be open."""
        run("umount", self.mount_point)
        self._mount()

    def reattach(self):
        """Returns as a new device after `fail`, while files are open. The old device can no longer write to it."""
        run("umount --lazy", self.mount_point)
        copy = self.image.with_suffix(".copy")
        run("cp --sparse=always", self.image, copy)
        copy.rename(self.image)
        self._mount()

    def set_mode(self, mode):
        """`mode` is ro or rw."""
        run(f"mount -o remount,{mode}", self.mount_point)

    def exchange(self, other):
        """No file may be open."""
        run("umount", self.mount_point, other.mount_point)
        self.image, other.image = other.image, self.image
        self._mount()
        other._mount()

    def replace(self):
        run("umount --lazy", self.mount_point)
        self.insert_new()

    @contextlib.contextmanager
    def full(self):
        filler = self.mount_point / "lost+found/filler"
        with filler.open("wb") as file:
            size_bytes = SIZE_BYTES
            while size_bytes >= BLOCK_BYTES:
                try:
                    os.posix_fallocate(file.fileno(), filler.stat().st_size, size_bytes)
                except OSError:
                    size_bytes //= 2
        yield
        filler.unlink()

    @contextlib.contextmanager
    def frozen(self):
        # A process that waits for a frozen file system cannot be killed.
        @atexit.register
        def thaw():
            run("fsfreeze --unfreeze", self.mount_point)

        run("fsfreeze --freeze", self.mount_point)
        yield
        thaw()
        atexit.unregister(thaw)

    def flip_bits(self, random, count):
        """Corrupts up to `count` of the blocks that have been written to the segment files."""
        blocks = []
        for path in sorted(self.mount_point.glob("*.pvs")):
            # Compaction can delete a segment at any time.
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                while any(block := file.read(BLOCK_BYTES)):
                    blocks.append((path, file.tell() - random.randint(1, len(block))))
        for path, offset in random.sample(blocks, min(count, len(blocks))):
            with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                flipped = bytes(byte ^ 1 for byte in os.pread(file.fileno(), 1, offset))
                os.pwrite(file.fileno(), flipped, offset)

    def _mount(self):
        run("mount -o loop,discard,noinit_itable", self.image, self.mount_point)
